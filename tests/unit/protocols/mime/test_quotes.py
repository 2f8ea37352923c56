"""Removing the quoted original from a reply."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.body import Body
from mtaq.protocols.mime.quotes import MAX_LINES, remove_quotes
from tests.support.cost import assert_linear_time

ATTRIBUTION = "On Mon, 2 Mar 2026 at 10:00, Support <help@example.com> wrote:"
HEADERS = "From: Support <help@example.com>\nSent: Monday, 2 March 2026 10:00\nTo: Ann\nSubject: Ticket\n\nOld"


@pytest.mark.parametrize(
    ("text", "reply"),
    [
        (f"Yes.\r\n\r\n{ATTRIBUTION}\r\n\r\n> Old\r\n>\r\n>> Older\r\n", "Yes."),
        (f"{ATTRIBUTION}\n> Old\n\nYes.", "Yes."),
        (f"Hi\n\n{ATTRIBUTION}\n> Size?\n\nLarge\n\n> Colour?\n\nRed\n-- \nAnn", "Hi\n\nLarge\n\nRed\n--\nAnn"),
        ("Yes.\n\nOn Mon, 2 Mar 2026 at 10:00, Support <\nhelp@example.com> wrote:\n\n> Old", "Yes."),
        (f"On 3 March, please.\n{ATTRIBUTION}\n> Old", "On 3 March, please."),
        (f"Yes.\n{ATTRIBUTION}\nOld", "Yes."),
        (f"{ATTRIBUTION}\n\nThe blue one.", "The blue one."),
        (f"{ATTRIBUTION}\n\nThe blue one.\n\n{ATTRIBUTION}\nOld", "The blue one."),
        ("Ja.\n\nAm 02.03.26 um 10:00 schrieb Support:\n> Alt", "Ja."),
        ("Oui.\n\nLe 2 mars 2026, Support a écrit\xa0:\n> Vieux", "Oui."),
        ("はい。\n\n2026年3月2日(月) 10:00 Support <help@example.com>:\n> 前", "はい。"),
        (f"Yes.\n\n-----Original Message-----\n{HEADERS}", "Yes."),
        (f"Yes.\n\n________________________________\n{HEADERS}", "Yes."),
        (f"Order: 17\nPhone: 555\n\n{HEADERS}", "Order: 17\nPhone: 555"),
        (f"Date: Friday\n\n{HEADERS}", "Date: Friday"),
        ("Ja.\n\nVon: Support\nGesendet: Montag\nAn: Ann\nBetreff: Ticket\n\nAlt", "Ja."),
    ],
)
def test_quoted_original_is_removed(text, reply):
    assert remove_quotes(text) == reply


@pytest.mark.parametrize(
    "text",
    [
        "Please book:\nFrom: Oslo\nTo: Rome\nDate: Friday\n\nThanks",
        "On the form I wrote:\nsize 12",
        "Yes.\n________________________________\nAnn, Sales",
        "We need\n>= 5 boxes",
        "line\n" * 2 * MAX_LINES + "end",
    ],
    ids=["headers", "attribution", "separator", "comparison", "long"],
)
def test_text_that_resembles_a_quote_is_kept(text):
    assert remove_quotes(text) == text


def test_reply_text_is_extracted_from_html_only_mail():
    markup = f"<div>Yes.</div><div>{ATTRIBUTION.replace('<', '&lt;')}<br></div><blockquote>Old</blockquote>Thanks"
    assert Body(b"Content-Type: text/html\r\n\r\n" + markup.encode()).reply_text == "Yes.\nThanks"


DESK = "Help Desk <help@example.com>"
ATTRIBUTIONS = {
    "gmail-en": f"On Mon, Mar 2, 2026 at 10:00\u202fAM {DESK} wrote:",
    "gmail-de": f"Am Mo., 2. März 2026 um 10:00 Uhr schrieb {DESK}:",
    "gmail-fr": f"Le lun. 2 mars 2026 à 10:00, {DESK} a écrit\xa0:",
    "gmail-es": "El lun, 2 mar 2026 a las 10:00, Help Desk (<help@example.com>) escribió:",
    "gmail-pt": f"Em seg., 2 de mar. de 2026 às 10:00, {DESK} escreveu:",
    "gmail-it": f"Il giorno lun 2 mar 2026 alle ore 10:00 {DESK} ha scritto:",
    "gmail-nl": f"Op ma 2 mrt 2026 om 10:00 schreef {DESK}:",
    "gmail-sv": f"Den mån 2 mars 2026 kl 10:00 skrev {DESK}:",
    "gmail-fi": f"ma 2.3.2026 klo 10.00 {DESK} kirjoitti:",
    "gmail-pl": f"pon., 2 mar 2026 o 10:00 {DESK} napisał(a):",
    "gmail-cs": f"po 2. 3. 2026 v 10:00 odesílatel {DESK} napsal:",
    "gmail-hu": f"{DESK} ezt írta (időpont: 2026. márc. 2., H, 10:00):",
    "gmail-el": f"Στις Δευ 2 Μαρ 2026 στις 10:00 π.μ., ο/η {DESK} έγραψε:",
    "gmail-tr": f"{DESK}, 2 Mar 2026 Pzt, 10:00 tarihinde şunu yazdı:",
    "gmail-ru": f"пн, 2 мар. 2026 г. в 10:00, {DESK}:",
    "gmail-uk": f"пн, 2 бер. 2026 р. о 10:00 {DESK} пише:",
    "gmail-zh": f"{DESK} 于2026年3月2日周一 10:00写道：",
    "gmail-zh-tw": f"{DESK} 於 2026年3月2日 週一 上午10:00寫道：",
    "gmail-ja": f"2026年3月2日(月) 10:00 {DESK}:",
    "gmail-ko": f"2026년 3월 2일 (월) 오전 10:00, {DESK}님이 작성:",
    "gmail-vi": f"Vào Th 2, 2 thg 3, 2026 vào lúc 10:00 {DESK} đã viết:",
    "gmail-id": f"Pada Sen, 2 Mar 2026 pukul 10.00 {DESK} menulis:",
    "gmail-th": f"ในวันที่ จ. 2 มี.ค. 2026 เวลา 10:00 {DESK} เขียนว่า:",
    "apple-en": f"On 2 Mar 2026, at 10:00, {DESK} wrote:",
    "apple-de": f"Am 02.03.2026 um 10:00 schrieb {DESK}:",
    "apple-nl": f"Op 2 mrt 2026 om 10:00 heeft {DESK} het volgende geschreven:",
    "apple-da": f"Den 2. mar. 2026 kl. 10.00 skrev {DESK}:",
    "apple-pl": f"Wiadomość napisana przez {DESK} w dniu 02.03.2026, o godz. 10:00:",
    "apple-ru": f"2 марта 2026 г., в 10:00, {DESK} написал(а):",
    "apple-zh": f"在 2026年3月2日，10:00，{DESK} 写道：",
    "apple-ja": f"2026/03/02 10:00、{DESK}のメール:",
    "apple-ko": f"2026. 3. 2. 오전 10:00, {DESK} 작성:",
    "zoho": f"---- On Mon, 02 Mar 2026 10:00:00 +0100 {DESK} wrote ---",
    "wrapped-de": "Am Mo., 2. März 2026 um 10:00 Uhr schrieb Help Desk <\nhelp@example.com>:",
    "wrapped-verb": f"On Mon, Mar 2, 2026 at 10:00 AM {DESK}\nwrote:",
    "wrapped-bracket": "On Mon, Mar 2, 2026 at 10:00 AM Help Desk <help@example.com\n> wrote:",
    "wrapped-fi": "ma 2. maalisk. 2026 klo 10.00 Help Desk\n<help@example.com> kirjoitti:",
    "wrapped-date": f"{DESK} schrieb am Mo., 2.\nMärz 2026 um 10:00 Uhr:",
    "wrapped-ru": "пн, 2 мар. 2026 г. в 10:00, Help Desk <\nhelp@example.com>:",
    "direction-marks": f"\u202aOn Mon, 2 Mar 2026 at 10:00, \u202a{DESK}\u202c wrote:\u202c",
}


@pytest.mark.parametrize("original", ["> Which colour?", "Which colour?"], ids=["marked", "unmarked"])
@pytest.mark.parametrize("client", ATTRIBUTIONS)
def test_attribution_is_recognized(client, original):
    assert remove_quotes(f"Blue.\n\n{ATTRIBUTIONS[client]}\n\n{original}") == "Blue."


@pytest.mark.parametrize(
    "names",
    [
        "From:|Sent:|To:|Subject:", "*From:*|*Date:*|*To:*|*Subject:*", "De\xa0:|Envoyé\xa0:|À\xa0:|Objet\xa0:",
        "De:|Enviado el:|Para:|Asunto:", "De:|Enviada em:|Para:|Assunto:", "Da:|Inviato:|A:|Oggetto:",
        "Van:|Verzonden:|Aan:|Onderwerp:", "Fra:|Sendt:|Til:|Emne:", "Från:|Skickat:|Till:|Ämne:",
        "Lähettäjä:|Lähetetty:|Vastaanottaja:|Aihe:", "Od:|Wysłano:|Do:|Temat:", "Od:|Odesláno:|Komu:|Předmět:",
        "От:|Отправлено:|Кому:|Тема:", "Kimden:|Gönderildi:|Kime:|Konu:", "发件人：|发送时间：|收件人：|主题：",
        "寄件者:|寄件日期:|收件者:|主旨:", "差出人:|送信日時:|宛先:|件名:", "보낸 사람:|보낸 날짜:|받는 사람:|제목:",
    ],
)  # fmt: skip
@pytest.mark.parametrize("separator", ["\n", "\n\n"], ids=["compact", "spaced"])
def test_outlook_headers_are_recognized(names, separator):
    values = ["Help Desk", "2026-03-02 10:00", "Ann", "Order"]
    headers = separator.join(f"{name} {value}" for name, value in zip(names.split("|"), values, strict=True))
    assert remove_quotes(f"Blue.\n\n{headers}\n\nWhich colour?") == "Blue."


SENDERS_LINES = [
    "Meet at 10:00",
    "Delivery is 2 March 2026 at 10:00",
    "On 3 March 2026, please.",
    "Yes, 3 March 2026 at 10:00",
    "3 March 2026 at 10:00",
    "A: yes",
    "To: Bob",
    "Date: Friday",
    "From: Monday on we are closed",
    "--- Urgent ---",
    "好的，请发蓝色的。",
    "Hi Bob!",
]
QUOTES = [f"{ATTRIBUTION}\n> Old", f"{DESK} wrote:\n> Old", "Ann wrote:\n> Old", HEADERS, "> Old"]


@pytest.mark.parametrize("quote", QUOTES)
@pytest.mark.parametrize("line", SENDERS_LINES)
def test_line_directly_above_a_quote_is_kept(line, quote):
    assert remove_quotes(f"Good morning.\n{line}\n{quote}") == f"Good morning.\n{line}"


@pytest.mark.parametrize(
    "text",
    [
        f"Hi Bob,\n\n{ATTRIBUTION}\n\nblue",
        f"Hello Bob\n\n{ATTRIBUTION}\n\nblue",
        f"{HEADERS}\n\nblue",
        f"-----Original Message-----\n{HEADERS}\n\nblue",
        f"Good morning.\nblue. {ATTRIBUTION}\n> Old",
        f"Good morning.\n要blue。{ATTRIBUTIONS['gmail-zh']}\n> Old",
        f"This is what I got:\n\n{HEADERS}\n\nI ordered blue.",
        f"My answers are below.\n\n{HEADERS}\nblue",
        f"See inline.\n\n{HEADERS}\nblue",
        "It failed.\nOn 2 March 2026 at 10:00 the server wrote:\nout of stock\n\nI need blue.",
        "It failed.\nOn 2 March 2026 your colleague bob@example.com wrote:\nout of stock\n\nI need blue.",
        "It failed.\nOn 2 March 2026 at 10:00 I got this from Bob <bob@example.com>:\nout of stock\n\nI need blue.",
        "I ran\n>>> order('blue')\nTraceback",
        "I ran\n>>>\n>>> order('blue')",
        f"{ATTRIBUTION}\n> What did you run?\n\n>>> order('blue')",
        "> blue",
    ],
)
def test_senders_words_are_not_lost(text):
    assert "blue" in remove_quotes(text)


def test_attribution_with_an_unknown_verb_counts_only_above_a_marked_quote():
    text = f"Yes.\n\nOn 2 Mar 2026, at 10:00, {DESK} typed:\n"
    assert remove_quotes(f"{text}> Old") == "Yes."
    assert remove_quotes(f"{text}Old") == f"{text}Old"


def test_deep_quotes_are_not_taken_for_python_prompts():
    assert remove_quotes(f"Yes.\n\n{ATTRIBUTION}\n\n>>> Oldest\n>> Older\n>>> Oldest\n> Old") == "Yes."


@given(st.lists(st.sampled_from([*SENDERS_LINES, *QUOTES, "", "---", "Original message:"]) | st.text(max_size=9)))
def test_only_whole_lines_are_removed_and_some_always_remain(pieces):
    text = "\n".join(pieces)
    reply = remove_quotes(text)
    remaining = (line.strip() for line in text.splitlines())
    assert all(line.strip() in remaining for line in reply.splitlines())
    assert bool(reply) == bool(text.strip())


@pytest.mark.slow
@pytest.mark.parametrize("piece", ["<", "a@", '"', "[", "-", "1.", "wrote ", "see ", "From: a\n", ">\n", "\n"])
def test_reply_text_takes_linear_time(piece):
    assert_linear_time(remove_quotes, lambda count: f"On 2 March 2026 {piece * count} wrote:\nOld", 4 * MAX_LINES)
    assert_linear_time(remove_quotes, lambda count: f"On 2 March 2026 {piece[:2] * 140}:\n" * count, 20)
