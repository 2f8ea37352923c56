"""Fault scripts, extensions and limits of the test SMTP server (the sink)."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from mtaq.cli.sink.addresses import SinkAddress, SinkAddressRange, parse_listen_addresses
from mtaq.cli.sink.extensions import check_disabled_extensions, filter_ehlo_reply, parse_auth_parameter
from mtaq.cli.sink.faults import Fault, FaultContext, FaultInjector
from mtaq.cli.sink.host import MINUTE_S, ClientLimits
from mtaq.cli.sink.profile import Profile, resolve_profile
from mtaq.cli.sink.script import (
    PROVIDER_REPLIES,
    ScriptError,
    expand_shorthand_options,
    get_provider_rule,
    parse_line,
    parse_script,
)
from mtaq.cli.sink.scripted import measure_content_size
from mtaq.model.reply import reply

HERE = SinkAddress("127.0.0.2", 25)
KINDS_OF_TEXTS = {"greylist", "rate", "unknown", "quota", "reputation", "spam", "auth", "connections"}


def harness(**changes: object) -> FaultContext:
    usual: dict[str, object] = {"address": HERE, "client_ip": "127.0.0.9", "message": 1, "sender": "ada@example.org"}
    return FaultContext(**(usual | {"recipients": ["bob@example.com"]} | changes))  # type: ignore[arg-type]  # of its fields


def fault_of(line: str) -> Fault:
    [rule] = parse_line(line).rules
    return rule.fault


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        ("rcpt: 450 4.2.0 later, please", Fault(reply=reply(450, "4.2.0", "later, please"))),
        ("rcpt: 550 no | not ever", Fault(reply=reply(550, None, "no", "not ever"))),
        ("mail: drop", Fault(act="drop")),
        ("connect: endless", Fault(act="endless")),
        ("data: wait 1.5, ok", Fault(delay_s=1.5)),
        ("data: wait 1.5", Fault(delay_s=1.5)),
        ("ehlo: pace 0.1, close, 250 mx", Fault(pace_s=0.1, close=True, reply=reply(250, None, "mx"))),
        ("message: keep, drop", Fault(keep=True, act="drop")),
        ("content: after 1000, reset", Fault(after_bytes=1000, act="reset")),
        ("content: read 500", Fault(bytes_per_s=500)),
        ("noop: unasked", Fault(unasked=True)),
        ("rcpt: apple:unknown", Fault(reply=reply(550, "5.1.1", "<{to}>: user does not exist"))),
        ("idle: wait 2, 421 4.4.2 bye", Fault(delay_s=2, reply=reply(421, "4.4.2", "bye"))),
    ],
)  # fmt: skip
def test_smtp_sink_rule_action_is_parsed_into_simulated_fault(line: str, fault: Fault) -> None:
    assert fault_of(line) == fault


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("rcpt 450 later", "expected STAGE: ANSWER or SETTING: VALUE"),
        ("lunch: drop", "'lunch' is neither a stage (connect, ehlo,"),
        ("rcpt: maybe", "'maybe': expected a reply such as"),
        ("rcpt: wait soon, drop", "'soon': expected a number of seconds"),
        ("rcpt: keep, drop", "'keep' is only valid at message"),
        ("rcpt: close now, ok", "'now': this modifier takes no value"),
        ("rcpt: 99 bottles", "a three-digit reply code"),
        ("content: after 0, drop", "'0': expected a number of bytes"),
        ("content: after 5, 250 fine", "4xx or 5xx"),
        ("idle: ok", "at the idle stage"),
        ("rcpt 150%: drop", "0% to 100%"),
        ("rcpt x: drop", "'x': expected N% or one of at=, client="),
        ("connect to=*: drop", "not available at connect"),
        ("rcpt message=0: drop", "'0': expected a number or range such as 2"),
        ("rcpt tls=maybe: drop", "yes or no"),
        ("rcpt client=everybody: drop", "an IP address or CIDR range"),
        ("rcpt at=here: drop", "'here': expected IP, IP:PORT"),
        ("without: SPEED", "'SPEED' is not one of EHLO, PIPELINING"),
        ("tls-min: 1.1", "1.2 or 1.3"),
        ("certificate: bad", "good, wrong-name, expired, self-signed or a PEM file"),
        ("login: ada", "USER:PASSWORD"),
        ("size: big", "size: 'big' is not a size"),
        ("rate: 0", "rate: '0' is not valid"),
        ("hostname: a b", "a hostname"),
        ("rate from=*: 3", "at=IP[:PORT]"),
    ],
)
def test_syntax_error_says_what_was_expected(line: str, words: str) -> None:
    with pytest.raises(ValueError, match=re.escape(words)):
        parse_line(line)


def test_all_script_errors_are_reported_with_line_numbers() -> None:
    with pytest.raises(ScriptError) as error:
        parse_script("# a comment\n\nlunch: drop\nrcpt: drop\n  rate: x\n", "trial.sink")
    first, second = str(error.value).splitlines()
    assert first.startswith("trial.sink:3: 'lunch'")
    assert second.startswith("trial.sink:5: ")


@pytest.mark.parametrize(
    ("condition", "holds", "does_not"),
    [
        ("at=127.0.0.2", harness(), harness(address=SinkAddress("127.0.0.3", 25))),
        ("at=127.0.0.1-3:25", harness(), harness(address=SinkAddress("127.0.0.2", 26))),
        ("client=127.0.0.8/31", harness(), harness(client_ip="127.0.0.10")),
        ("connection=2-", harness(connection=3), harness(connection=1)),
        ("message=2", harness(message=2), harness(message=3)),
        ("message=2-3", harness(message=3), harness(message=4)),
        ("helo=*.test", harness(helo="MX.test"), harness(helo="mx.example")),
        ("tls=yes", harness(secure=True), harness()),
        ("from=example.org", harness(), harness(sender="ada@sub.example.org")),
        ("from=<>", harness(sender=""), harness()),
        ("to=BOB@*", harness(), harness(recipients=["rob@example.com"])),
        ("to=*.com", harness(recipients=["a@x.org", "b@y.com"]), harness(recipients=["a@x.org"])),
    ],
)
def test_smtp_sink_rule_applies_only_if_all_conditions_match(
    condition: str, holds: FaultContext, does_not: FaultContext
) -> None:
    faults = FaultInjector(parse_line(f"message {condition} from=*: drop").rules)
    assert faults.next_fault("message", holds) == Fault(act="drop")
    assert faults.next_fault("message", does_not) is None


def test_smtp_sink_to_condition_matches_current_recipient_at_rcpt_and_any_recipient_later() -> None:
    faults = FaultInjector(parse_script("rcpt to=bad@x: drop\nmessage to=bad@x: drop", "").rules)
    both = harness(recipients=["bad@x", "good@x"])
    assert faults.next_fault("rcpt", both) is None
    assert faults.next_fault("message", both) is not None


def test_next_smtp_sink_rule_applies_when_percentage_rule_does_not_fire() -> None:
    faults = FaultInjector(parse_script("rcpt 50%: 450 half\nrcpt: 550 rest", "").rules)
    replies = [fault.reply for _ in range(4) if (fault := faults.next_fault("rcpt", harness())) and fault.reply]
    assert [each.code for each in replies] == [550, 450, 550, 450]


def test_percentage_rules_are_reproducible_by_seed() -> None:
    [rule] = parse_line("rcpt 30%: drop").rules

    def fault_pattern(seed: int) -> list[bool]:
        faults = FaultInjector([rule], seed=seed)
        return [faults.next_fault("rcpt", harness()) is not None for _ in range(1000)]

    assert fault_pattern(1) == fault_pattern(1) != fault_pattern(2)
    assert 250 < sum(fault_pattern(1)) < 350


def test_last_matching_smtp_sink_setting_wins_and_lists_accumulate() -> None:
    text = "size: 1MB\nsize at=127.0.0.3-9: 2MB\nwithout: DSN, size\nwithout: chunking\nlogin: a:b:c\nlogin: d:e\n"
    script = parse_script(text, "")
    profile = resolve_profile(HERE, Profile(), script.settings)
    assert profile.max_size_bytes == 1 << 20
    assert profile.without == {"DSN", "SIZE", "CHUNKING"}
    assert profile.logins == {"a": "b:c", "d": "e"}
    assert "b:c" not in repr(profile)
    assert resolve_profile(SinkAddress("127.0.0.9", 25), Profile(), script.settings).max_size_bytes == 2 << 20


@pytest.mark.parametrize("name", PROVIDER_REPLIES)
def test_canned_provider_replies_are_valid_rejections(name: str) -> None:
    rule = get_provider_rule(name)
    assert rule.fault.reply is not None
    assert rule.fault.reply.code >= 400
    assert rule.fault.reply.status is None or rule.fault.reply.status[0] == str(rule.fault.reply.code)[0]
    assert name.partition(":")[2] in KINDS_OF_TEXTS
    assert parse_line(f"{rule.stage}: {name}").rules[0] == rule


def test_unknown_provider_reply_error_lists_known_names() -> None:
    with pytest.raises(ValueError, match="gmail:rate"):
        get_provider_rule("gmail:lunch")


def test_smtp_sink_command_line_options_expand_to_script_rules() -> None:
    lines = expand_shorthand_options(
        ["rcpt=550 5.1.1 no", "mail=gmail:rate"], ["data", "mail"], ["rcpt=2", "message=0.5"]
    )
    assert sorted(lines) == ["data: drop", "mail: drop", "message: wait 0.5, ok", "rcpt: wait 2, 550 5.1.1 no"]
    with pytest.raises(ValueError, match="STAGE="):
        list(expand_shorthand_options(["rcpt"], [], []))


def test_parses_listen_addresses_and_ranges() -> None:
    assert parse_listen_addresses("127.0.0.1:25") == [SinkAddress("127.0.0.1", 25)]
    assert parse_listen_addresses("[::1]:25") == [SinkAddress("::1", 25)]
    assert [place.ip for place in parse_listen_addresses("127.0.0.2-4:25")] == ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
    assert SinkAddress("::1", 25) in SinkAddressRange.parse("::1")
    assert SinkAddress("::1", 25) in SinkAddressRange.parse("[::1]:25")
    assert SinkAddress("127.0.0.3", 25) not in SinkAddressRange.parse("::1")
    for text in ("127.0.0.4-2:25", "127.0.0.2-300:25", "[::1]-5:25", "127.0.0.1", "x:25", "127.0.0.1:70000"):
        with pytest.raises(ValueError, match="expected"):
            parse_listen_addresses(text)


# Extensions

EHLO = b"250-mx\r\n250-PIPELINING\r\n250-SIZE 10\r\n250-CHUNKING\r\n250 BINARYMIME\r\n"


def test_disabled_extensions_are_removed_from_ehlo_reply() -> None:
    assert filter_ehlo_reply(EHLO, frozenset()) == EHLO
    assert filter_ehlo_reply(EHLO, frozenset({"SIZE", "CHUNKING"})) == b"250-mx\r\n250 PIPELINING\r\n"
    assert filter_ehlo_reply(EHLO, frozenset({"SIZE", "CHUNKING", "PIPELINING"})) == b"250 mx\r\n"


@pytest.mark.parametrize(
    ("line", "without", "code"),
    [
        (b"MAIL FROM:<a@b> BODY=8BITMIME\r\n", "8BITMIME", 555),
        (b"MAIL FROM:<a@b> BODY=BINARYMIME\r\n", "CHUNKING", 555),
        (b"mail from:<a@b> size=5\r\n", "SIZE", 555),
        (b"MAIL FROM:<a@b> SMTPUTF8\r\n", "SMTPUTF8", 555),
        (b"RCPT TO:<a@b> NOTIFY=NEVER\r\n", "DSN", 555),
        (b"BDAT 5 LAST\r\n", "CHUNKING", 500),
        (b"EHLO x\r\n", "EHLO", 500),
        (b"HELO x\r\n", "EHLO", None),
        (b"MAIL FROM:<a@b> SIZE=5\r\n", "DSN", None),
        (b"MAIL FROM:<SIZE@b>\r\n", "SIZE", None),
    ],
)
def test_use_of_disabled_extension_is_rejected(line: bytes, without: str, code: int | None) -> None:
    answer = check_disabled_extensions(line, frozenset({without}))
    assert (answer.code if answer else None) == code
    assert check_disabled_extensions(line, frozenset()) is None


def test_parses_auth_parameter_of_mail_command() -> None:
    assert parse_auth_parameter(b"MAIL FROM:<a@b> SIZE=5 AUTH=e+3Dmc2@example.com\r\n") == "e=mc2@example.com"
    assert parse_auth_parameter(b"MAIL FROM:<a@b> auth=<>\r\n") == "<>"
    assert parse_auth_parameter(b"MAIL FROM:<a@b> AUTH=+zz\r\n") is None
    assert parse_auth_parameter(b"MAIL FROM:<a@b>\r\n") is None


# Limits


def test_connections_are_limited_per_client() -> None:
    limits = ClientLimits(Profile(connections=1))
    assert limits.on_connect("a") is None
    assert limits.on_connect("b") is None
    refusal = limits.on_connect("a")
    assert refusal is not None
    assert refusal.code == 421
    limits.on_disconnect("a")
    limits.on_disconnect("a")
    assert limits.on_connect("a") is None
    assert limits.open == Counter(a=1, b=1)
    assert limits.accepted == 4


def test_messages_are_limited_per_connection_and_per_minute() -> None:
    limits = ClientLimits(Profile(messages=5, rate=2))
    codes = []
    for second in (0.0, 1.0, 2.0, MINUTE_S, MINUTE_S, MINUTE_S + 1):
        refusal = limits.on_transaction("a", 1, second)
        codes.append(refusal.code if refusal else 250)
    assert codes == [250, 250, 451, 250, 451, 250]
    too_many = limits.on_transaction("b", 6, 0.0)
    assert too_many is not None
    assert too_many.code == 421
    assert limits.on_transaction("b", 5, 0.0) is None


# Content


@pytest.mark.parametrize(
    "content", [b".\r\n", b"a\r\n.\r\n", b"..\r\n\r\n.\r\n", b"\r\n.\r\n", b"a\r\n.b\r\n.\n.\r\n.\r\n"]
)
def test_pipelined_commands_after_final_dot_are_not_counted_as_content(content: bytes) -> None:
    trailing = b"MAIL FROM:<a@b>\r\n.\r\n"
    assert measure_content_size(content + trailing, at_start=True) == len(content)
    held, taken = bytearray(), b""
    for octet in content + trailing:
        held.append(octet)
        size = measure_content_size(held, at_start=not taken)
        taken += bytes(held[:size])
        del held[:size]
        if taken.endswith(b"\r\n.\r\n") or taken == b".\r\n":
            break
    assert taken == content
