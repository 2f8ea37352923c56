"""The guards against scripts' mistakes. Each ``test_correct_…`` resembles a mistake, and has the result of 0.4.0."""

from datetime import timedelta

import pytest

from mtaq.client.notices import MAX_NOTICES
from mtaq.client.testing import make_message, run_handler, run_script
from mtaq.model.amqp_headers import DEAD_QUEUE_HEADER, DEAD_REASON_HEADER
from mtaq.model.outbox import decode_outbox
from mtaq.model.times import utc_now

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

MEMBERS = ["ann@example.com", "bob@example.com", "eve@example.com"]


def build_mail(text_parts=1):
    header = b"From: ada@example.org\nTo: team@example.com\nSubject: hi\nContent-Type: multipart/mixed; boundary=b\n\n"
    return header + b"--b\n\nhello\n" * text_parts + b"--b\nContent-Type: application/zip; name=a.zip\n\nPK\n--b--\n"


MAIL, HUGE_MAIL = build_mail(), build_mail(1001)


def fan_out(message, **options):
    for member in MEMBERS:
        message.recipient = member
        message.forward(**options)


def script(code):
    """Return a function that runs *code* on the message ``m``."""
    return lambda message, queues=None: exec(code, {"m": message, "queues": queues, **globals()})


def handle(code, mail=MAIL, **options):
    [handled] = run_handler(script(code), mail, **options)
    return handled


def run_loop(code, mail=MAIL, **options):
    def loop(queues):
        for message in queues.consume("inbox"):
            with message:
                script(code)(message, queues)

    return run_script(loop, mail, queues=["archive"], **options)


def list_held(code):
    copies = [decode_outbox(each.consumed.body) for each in run_loop(code)["outbox"]]
    assert {copy.decision.action for copy in copies} == {"hold"}
    return copies


EDITS = [
    "m.subject = '[EXTERNAL] ' + m.subject",
    "m.headers['X-Seen'] = 'yes'",
    "m.headers.add('X-Seen', 'yes')",
    "del m.headers['Subject']",
    "m.text = m.text.upper()",
    "m.html = '<p>new</p>'",
    "m.append('footer')",
    "m.attach('a.txt', 'a')",
    "m.attachments[0].remove()",
    "m.content = m.content + b'more'",
    "m.recipient = 'joe@example.com'",
    "m.envelope = ''",
    "m['route'] = 'exchange'",
    "m['headers'] = {'remove': 'Subject'}",
    "m.subject = 'new'; print(m.recipient, m['message-id'], m)",
]


@pytest.mark.parametrize("edit", [*EDITS, "m.text = m.text"])
def test_wasted_edit_is_held_unless_returning_delivers(edit):
    handled = handle(edit, queue="local")
    assert (handled.outcome, len(handled.held), "--deliver" in handled.reason) == ("hold", 1, True)
    assert handle(edit, queue="local", deliver=True).outcome == "deliver"


@pytest.mark.parametrize(
    "use",
    [
        "m.content", "list(m.blocks())", "m.email()", "m.subject", "m.headers['To']", "m.text", "m.html",
        "m.reply_text", "m.attachments", "dict(m)", "m['mime']", "m['extracted']", "m.bcc('a@example.org')",
        "m.content; m['stored'] = True", "m.recipient = m.recipient.lower(); m.recipient",
    ],
)  # fmt: skip
def test_correct_script_that_stores_its_edit_removes_the_message(use):
    assert handle(f"m.subject = 'new'; m.append('footer'); {use}", queue="local").outcome == "acknowledge"


def test_correct_script_may_edit_a_result():
    assert handle("m['tags'] = ['done']", as_result({}), queue="results").outcome == "acknowledge"


@pytest.mark.parametrize(
    "code",
    [
        "fan_out(m); m.hold('why')",
        "m.hold('why'); fan_out(m)",
        "m.hold('why')\nfor m.recipient in MEMBERS: queues.publish('outbox', m)",
    ],
)
def test_hold_keeps_each_forwarded_copy(code):
    assert [copy.recipient for copy in list_held(code)] == MEMBERS


def test_hold_keeps_each_copy_s_content_and_priority():
    held = handle("for m.recipient in MEMBERS: m.subject = m.recipient; m.forward(priority=7)\nm.hold('why')").held
    assert [(copy.subject, copy.consumed.priority) for copy in held] == [(member, 7) for member in MEMBERS]
    assert len({copy.copy_id for copy in held}) == 3


@pytest.mark.parametrize("forward", ["m.forward(delay=3600)", "fan_out(m, delay=3600)"])
def test_hold_keeps_the_delay(forward):
    earliest = utc_now() + timedelta(seconds=3599)
    for copy in list_held(f"{forward}; m.hold('why')"):
        assert earliest <= copy.due_at <= utc_now() + timedelta(seconds=3600)


def test_hold_keeps_the_message_itself_beside_copies_for_others():
    copies = list_held("fan_out(m); m.recipient = 'team@example.com'; m.hold('why')")
    assert [copy.recipient for copy in copies] == [*MEMBERS, "team@example.com"]


def test_correct_hold_after_one_forward_includes_later_edits():
    [copy] = list_held("m.forward(); m.subject = 'checked'; m.recipient = m.recipient.upper(); m.hold('why')")
    assert b"Subject: checked" in copy.content


@pytest.mark.parametrize(
    ("code", "outcome"),
    [
        *((f"fan_out(m); {edit}", "deliver") for edit in EDITS),
        ("fan_out(m); m.append('footer'); m.hold('why')", "hold"),
        ("fan_out(m); m.discard()", "discard"),
        ("m.reject('no'); fan_out(m)", "reject"),
        ("m.forward('ann@example.net')", "forward"),
        ("m.forward('later', delay=60)", "forward"),
    ],
)
def test_likely_mistake_warns_without_changing_the_outcome(code, outcome):
    with pytest.warns(UserWarning, match="forward"):
        assert handle(code).outcome == outcome


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("old = m.recipient; fan_out(m); m.recipient = old", 3),
        ("m.forward('archive'); m.append('footer'); m.forward()", 2),
        ("m.forward(); m.attachments[0].remove(); m.content", 1),
        ("m.forward(); m.subject = 'copy'; m.bcc('a@example.org')", 2),
        ("m.forward(); m.discard()", 0),
        ("fan_out(m, queue='archive'); m.discard()", 3),
    ],
)
def test_correct_script_gets_no_warning(code, count):
    assert len(handle(code).published) == count


@pytest.mark.parametrize(
    "action",
    ["", "m.forward('review')", "m.discard()", "m.hold('why')", "m.send(MAIL)", "m.bcc('a@b.test'); m.reject('')"],
)
@pytest.mark.parametrize("queue", ["inbox", "local"])
def test_partly_read_mail_is_dead_lettered_unchanged(action, queue):
    handled = handle(f"m.attachments; m.subject = 'clean'; {action}", HUGE_MAIL, queue=queue)
    [dead_letter] = handled.published
    assert (handled.outcome, dead_letter.queue, dead_letter.subject) == ("dead-letter", "dead", "hi")
    assert DEAD_QUEUE_HEADER.read(dead_letter.consumed.headers) == queue
    assert "1,000" in DEAD_REASON_HEADER.read(dead_letter.consumed.headers)


@pytest.mark.parametrize(
    "action",
    ["m.forward()", "queues.publish('outbox', m)", "queues.publish('outbox', {**m, 'x': 1})", "m.ack()", "1 / 0"],
)
def test_loop_dead_letters_partly_read_mail_once(action):
    published = run_loop(f"m.attachments; {action}", HUGE_MAIL, raise_errors=False)
    assert (len(published["outbox"]), len(published["dead"])) == (0, 1)


@pytest.mark.parametrize(
    ("code", "outcome"), [("m.subject += '!'; m.content", "deliver"), ("m.attachments; m.reject('no')", "reject")]
)
def test_correct_script_is_unaffected_by_parser_limits(code, outcome):
    assert handle(code, HUGE_MAIL).outcome == outcome


def as_result(mail, result="error"):
    return {
        "recipient": "a@example.org",
        **mail,
        "results": [{"result": result, "attempt": 1, "time": "2026-01-01 00:00:00"}],
    }


def notify_in_handler(result, recipients):
    return handle(f"m.send(MAIL, {recipients})", result, queue="results").published


def notify_in_loop(result, recipients):
    def loop(queues):
        for each in queues.results():
            with each:
                queues.send(MAIL, recipients)

    return run_script(loop, result, inbox="results")["outbox"]


@pytest.mark.parametrize("notify", [notify_in_handler, notify_in_loop])
@pytest.mark.parametrize(("recipients", "total"), [(MEMBERS[:1], MAX_NOTICES), (MEMBERS, 24)])
def test_notices_about_failed_notices_end(notify, recipients, total):
    sent = list(notify(as_result({}), recipients))
    for notice in sent:
        if notice.get("queues", {}).get("results", "results"):
            sent += notify(as_result(notice), recipients)
        assert len(sent) <= total
    assert len(sent) == total


def test_correct_first_notices_all_get_results():
    notices = notify_in_handler(as_result({}), [f"admin{number}@example.org" for number in range(50)])
    assert [notice.get("queues") for notice in notices] == [None] * 50


@pytest.mark.parametrize(("result", "length"), [("accepted", 20), ("error", 3)])
def test_correct_chain_of_follow_ups_or_fallbacks_gets_results(result, length):
    mail = {}
    for _ in range(length):
        [mail] = notify_in_handler(as_result(mail, result), MEMBERS[:1])
        assert "queues" not in mail


@pytest.mark.parametrize(
    ("header", "recipient"), [(b"To: root", "root"), (b"To: a@example.org\nx-mq-maxattempts: many", "a@example.org")]
)
def test_make_message_accepts_mail_that_the_server_would_reject(header, recipient):
    message = make_message(b"From: cron@example.org\n" + header + b"\n\nhello")
    assert (message.envelope, message.recipient, message.text.strip()) == ("cron@example.org", recipient, "hello")
