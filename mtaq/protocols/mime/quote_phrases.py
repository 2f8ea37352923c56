"""The words with which mail clients introduce a quoted message, by language."""

from __future__ import annotations

from typing import NamedTuple


class _Phrases(NamedTuple):
    """One language's phrases, in lower case. Alternatives are separated by ``|``."""

    wrote: str
    sender: str
    date: str
    to: str
    subject: str
    original: str  #: the titles of a quoted or forwarded message


_LANGUAGES = (
    _Phrases("wrote|writes", "from", "sent|date|sent at", "to|cc|bcc|reply-to", "subject",
             "original message|original appointment|reply message|forwarded message|begin forwarded message"),
    _Phrases("schrieb", "von", "gesendet|datum", "an|kopie|antwort an", "betreff",
             "ursprüngliche nachricht|original-nachricht|originalnachricht|weitergeleitete nachricht"
             "|anfang der weitergeleiteten nachricht"),
    _Phrases("a écrit", "de|expéditeur", "envoyé|envoyé le|message du",
             "à|a|copie à|pour|destinataire|répondre à", "objet|sujet",
             "message d'origine|message original|mail original|message transféré|début du message réexpédié"),
    _Phrases("escribió", "de", "enviado|enviado el|fecha", "para", "asunto",
             "mensaje original|mensaje reenviado|inicio del mensaje reenviado"),
    _Phrases("escreveu", "de", "enviada|enviada em|data", "para", "assunto", "mensagem original|mensagem encaminhada"),
    _Phrases("va escriure", "de", "enviat el", "per a", "tema|assumpte", "missatge original"),
    _Phrases("ha scritto", "da", "inviato|data", "a", "oggetto",
             "messaggio originale|messaggio inoltrato|inizio messaggio inoltrato"),
    _Phrases("a scris", "de la", "trimis|dată", "către", "subiect", "mesaj original|mesaj redirecționat"),
    _Phrases("schreef|het volgende geschreven", "van", "verzonden|datum", "aan", "onderwerp",
             "oorspronkelijk bericht|origineel bericht|doorgestuurd bericht|begin doorgestuurd bericht"),
    _Phrases("skrev|följande", "från", "skickat|datum", "till|kopia", "ämne",
             "ursprungligt meddelande|originalmeddelande|vidarebefordrat meddelande"),
    _Phrases("skrev|følgende", "fra", "sendt|dato", "til|kopi", "emne",
             "oprindelig meddelelse|original meddelelse|videresendt meddelelse|opprinnelig melding"
             "|oprindelig besked|videresendt melding"),
    _Phrases("kirjoitti", "lähettäjä", "lähetetty|päiväys|päivämäärä", "vastaanottaja|kopio", "aihe",
             "alkuperäinen viesti|välitetty viesti"),
    _Phrases("napisał|napisała|pisze|wiadomość napisana przez", "od", "wysłano|wysłane|data", "do|dw", "temat",
             "oryginalna wiadomość|wiadomość oryginalna|wiadomość przekazana"),
    _Phrases("napsal|napsala|napísal|napísala|napisao|napisala", "od", "odesláno|odoslané|dátum|poslano", "komu|prima",
             "předmět|predmet", "původní zpráva|původní e-mail|přeposlaná zpráva|pôvodná správa|izvorna poruka"),
    _Phrases("ezt írta|írta", "feladó", "elküldve|küldve|dátum", "címzett|másolatot kap", "tárgy",
             "eredeti üzenet|továbbított üzenet"),
    _Phrases("έγραψε", "από", "στάλθηκε|αποστολή|ημερομηνία", "προς|κοιν.", "θέμα", "αρχικό μήνυμα"),
    _Phrases("şunu yazdı|şunları yazdı|yazdı", "kimden|gönderen", "gönderildi|gönderilme|gönderme tarihi|tarih",
             "kime|bilgi", "konu", "özgün ileti|orijinal mesaj|iletilen ileti"),
    _Phrases("написал|написала|пишет|написа", "от|от кого", "отправлено|дата|изпратено", "кому|копия|до",
             "тема|относно", "исходное сообщение|пересылаемое сообщение|оригинално съобщение"),
    _Phrases("написав|пише", "від|від кого", "надіслано|відправлено|дата", "кому|копія", "тема",
             "вихідне повідомлення|переслане повідомлення"),
    _Phrases("写道|寫道", "发件人|寄件者|寄件人", "发送时间|已发送|日期|时间|寄件日期|傳送時間|已傳送",
             "收件人|抄送|收件者|副本", "主题|主旨|標題", "原始邮件|邮件原件|转发的邮件|原始郵件|轉寄的郵件"),
    _Phrases("のメール|のメッセージ|書きました", "差出人|送信者", "送信日時|日付|日時", "宛先", "件名",
             "元のメッセージ|転送されたメッセージ|転送メッセージ"),
    _Phrases("작성", "보낸 사람", "보낸 날짜|날짜", "받는 사람|참조", "제목", "원본 메시지|원본 메일|전달된 메시지"),
    _Phrases("đã viết", "từ", "đã gửi|ngày", "đến|tới", "chủ đề", "thư gốc|thư đã chuyển tiếp"),
    _Phrases("menulis", "dari", "dikirim|terkirim|tanggal", "kepada", "subjek|perihal", "pesan asli"),
    _Phrases("เขียนว่า", "จาก", "ส่ง|วันที่", "ถึง|สำเนา", "ชื่อเรื่อง|เรื่อง", "ข้อความต้นฉบับ"),
    _Phrases("ने लिखा", "प्रेषक", "भेजा गया|दिनांक", "प्रति", "विषय", "मूल संदेश"),
)  # fmt: skip

#: The first word of an attribution that starts with its date, as in "On Monday".
DATE_OPENERS = frozenset(
    ("On", "Am", "Le", "El", "Em", "Il", "Op", "Den", "Pe", "În", "W", "Dnia", "Dne", "Στις", "Vào", "Pada", "在")
)
WROTE_PHRASES = frozenset(phrase for language in _LANGUAGES for phrase in language.wrote.split("|"))
ORIGINAL_TITLES = frozenset(title for language in _LANGUAGES for title in language.original.split("|"))
#: Header name without spaces → ``sender``, ``date``, ``to`` or ``subject``.
HEADER_ROLES = {
    name.replace(" ", ""): role
    for language in _LANGUAGES
    for role in ("sender", "date", "to", "subject")
    for name in getattr(language, role).split("|")
}
