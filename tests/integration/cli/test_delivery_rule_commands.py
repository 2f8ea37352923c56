"""The CLI commands for delivery rules, suppressions and DKIM keys: their output, effects and exit statuses."""

from __future__ import annotations

import base64
import contextlib
import io
import itertools
import json
import os
import re
import signal
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from mtaq.cli.main import main
from mtaq.rules import store
from mtaq.rules.database import Database, StateUnavailable
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.types.dkim import generate
from mtaq.rules.values import parse_future_time
from mtaq.runtime import exits

Mtaq = Callable[..., tuple[int, str, str]]


@pytest.fixture
def mtaq(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Mtaq:
    """Runs a command line, and returns its exit status, stdout and stderr."""
    settings = {
        "data-directory": str(tmp_path / "data"),
        "run-directory": str(tmp_path / "run"),
        "rabbitmq-address": f"embedded://{tmp_path}/queue",
    }
    if os.geteuid() != 0:
        Path(settings["data-directory"]).mkdir()

    def run(*arguments: str) -> tuple[int, str, str]:
        status = main([*arguments, *(f"--{key}={value}" for key, value in settings.items())])
        printed = capsys.readouterr()
        return status, printed.out, printed.err

    return run


def run_json(mtaq: Mtaq, *arguments: str) -> object:
    """Run a command with ``--json`` and return the parsed output."""
    status, out, err = mtaq(*arguments, "--json")
    assert (status, err) == (exits.OK, "")
    return json.loads(out)


def list_rules(mtaq: Mtaq, command: str) -> list[dict[str, object]]:
    rows = run_json(mtaq, command, "list")
    assert isinstance(rows, list)
    return rows


ADD_ARGUMENTS = {
    "throttle": ["--domain", "Example.com", "--messages", "30/h", "--connections", "0", "--together", "both"],
    "pause": ["--site", "*.example.net", "--tag", "spring", "--sender-domain", "<>"],
    "force-error": ["*@example.com", "--code", "450"],
    "rewrite": ["--recipient", "*@a.example", "--new-recipient", r"\1@b.example", "--set", "my_name=1", "--last"],
    "flood": ["--code", "421", "--pause", "10m", "--connections", "1", "--for", "1h"],
    "response": ["--status", "5.7", "--state", "rcptto", "--action", "retry", "--delay", "1h"],
    "warm-up": ["--pool", "new", "--first", "50", "--growth", "double", "--to", "150", "--then-unlimited"],
    "pool": ["bulk", "192.0.2.1=3", "2001:DB8::1"],
    "dns-override": ["*.example.com", "mx.example.net:2525", "[2001:db8::1]:25"],
    "tls": ["dane-only", "--site", "*.Example.net"],
}
EXPECTED_JSON = {
    "throttle": {"limits": {"messages-per-minute": 0.5, "connections": 0}, "one-for-sources": True},
    "pause": {"tag": "spring", "sender-domain": ""},
    "force-error": {"pattern": "example.com", "code": 450, "status": "4.0.0"},
    "rewrite": {"new-recipient": r"\1@b.example", "properties": {"my_name": 1}, "is-last": True, "position": 100},
    "flood": {"pause-s": 600, "limits-s": 3600, "limits": {"connections": 1}, "one-for-sources": False},
    "response": {"action": "retry", "delay-s": 3600, "state": "rcptto"},
    "warm-up": {"steps": [50, 100, 150, 0]},
    "pool": {"members": [{"ip": "192.0.2.1", "weight": 3}, {"ip": "2001:db8::1", "weight": 1}]},
    "dns-override": {"hosts": [{"host": "mx.example.net", "port": 2525}, {"host": "2001:db8::1", "port": 25}]},
    "tls": {"level": "dane-only"},
}


def contains_subset(whole: object, part: object) -> bool:
    """Return whether *whole* contains everything in *part*, recursively."""
    if isinstance(part, dict) and isinstance(whole, dict):
        return all(name in whole and contains_subset(whole[name], value) for name, value in part.items())
    return whole == part


@pytest.mark.parametrize("command", ADD_ARGUMENTS)
def test_each_rule_type_can_be_added_listed_shown_replaced_and_removed(mtaq, command):
    rule = run_json(mtaq, command, "add", *ADD_ARGUMENTS[command], "--reason", "because", "--expires", "2h")
    assert contains_subset(rule, EXPECTED_JSON[command] | {"reason": "because", "automatic": False})
    assert list_rules(mtaq, command) == [rule] == [run_json(mtaq, command, "show", rule["id"])]
    status, out, _ = mtaq(command, "add", *ADD_ARGUMENTS[command])
    assert (status, out) == (exits.OK, f"replaced {out.split(' ', 1)[1].rsplit(' ', 1)[0]} {rule['id']}\n")
    (replaced,) = list_rules(mtaq, command)
    assert (replaced["expires"], replaced["reason"]) == (None, "")
    for subcommand in ("list", "show"):
        status, out, err = mtaq(command, subcommand, *([rule["id"]] if subcommand == "show" else []))
        assert (status, err) == (exits.OK, "")
        assert rule["id"] in out
    status, out, err = mtaq(command, "remove", rule["id"], "none")
    assert (status, out) == (exits.FAILURE, f"removed {rule['id']}\n")
    assert err.startswith("mtaq: there is no ")
    assert mtaq(command, "show", rule["id"])[0] == exits.FAILURE
    assert list_rules(mtaq, command) == []
    assert mtaq(command, "list")[1].strip()


@pytest.mark.parametrize(
    "arguments",
    [
        ["throttle", "add", "--domain", "example.com"],
        ["throttle", "add", "--source", "192.0.2.1", "--pool", "bulk", "--messages", "1"],
        ["throttle", "add", "--domain", "a..b", "--messages", "1"],
        ["throttle", "add", "--messages", "many"],
        ["throttle", "add", "--messages", "1", "--expires", "2000-01-01 00:00:00"],
        ["throttle", "add", "--messages", "1", "--expires", "soon"],
        ["throttle", "test"],
        ["pause", "add"],
        ["pause", "add", "--all", "--domain", "example.com"],
        ["resume"],
        ["resume", "--all", "0123456789"],
        ["force-error", "add", "example.com", "--code", "250"],
        ["rewrite", "add", "--recipient", "*@a.example"],
        ["rewrite", "add", "--kind", "regex", "--recipient", "(", "--last"],
        ["rewrite", "add", "--recipient", "*@a.example", "--set", "mime=x"],
        ["flood", "add", "--code", "421"],
        ["flood", "add", "--pause", "5m"],
        ["response", "add", "--action", "fail"],
        ["response", "add", "--state", "nowhere", "--action", "fail"],
        ["warm-up", "add", "--pool", "new"],
        ["warm-up", "add", "--pool", "new", "--steps", "5,10", "--first", "5"],
        ["warm-up", "add", "--pool", "new", "--first", "5", "--growth", "wild", "--to", "10"],
        ["warm-up", "add", "--pool", "new", "--first", "5", "--growth", "nan", "--to", "10"],
        ["warm-up", "add", "--steps", "5,10"],
        ["pool", "add", "bulk"],
        ["pool", "add", "bulk", "192.0.2.1", "192.0.2.1=2"],
        ["dns-override", "add", "example.com", "host:0"],
        ["tls", "add", "--domain", "example.com"],
        ["tls", "add", "encrypted"],
        ["tls", "add", "required", "--domain", "example.com", "--site", "mx.example.com"],
        ["tls", "add", "required", "--source", "192.0.2.1"],
        ["suppress", "add", "ann@"],
        ["dkim", "generate", "example.com", "a b"],
    ],
    ids=" ".join,
)
def test_invalid_rule_arguments_exit_with_usage_error(mtaq, arguments):
    status, out, err = mtaq(*arguments)
    assert (status, out) == (exits.USAGE, "")
    assert err.strip()


def test_expiry_can_be_a_duration_or_a_utc_timestamp():
    later = (datetime.now(UTC) + timedelta(days=2)).replace(microsecond=0)
    assert timedelta(hours=1) < parse_future_time("2h") - datetime.now(UTC) < timedelta(hours=3)
    assert parse_future_time(f"{later:%Y-%m-%d %H:%M:%S}") == later


def test_adding_rule_beyond_limit_fails_with_clear_error(mtaq, monkeypatch):
    monkeypatch.setattr(store, "MAX_RULES", 1)
    assert mtaq("pause", "add", "--tag", "a")[0] == exits.OK
    status, _, err = mtaq("pause", "add", "--tag", "b")
    assert (status, err) == (
        exits.CANNOT_CREATE,
        "mtaq: this would exceed the limit of 1 pauses; remove some, or use wildcards\n",
    )


def test_resume_removes_pauses_by_id_by_condition_or_all(mtaq):
    one = run_json(mtaq, "pause", "add", "--domain", "example.com")["id"]
    other = run_json(mtaq, "pause", "add", "--domain", "example.com", "--tag", "spring")["id"]
    everything = run_json(mtaq, "pause", "add", "--all")["id"]
    assert run_json(mtaq, "resume", "--domain", "example.com") == {"removed": [one], "missing": []}
    status, out, err = mtaq("resume", "--domain", "example.com")
    assert (status, out, err) == (exits.FAILURE, "", "mtaq: no pause matches these conditions\n")
    assert run_json(mtaq, "resume", other) == {"removed": [other], "missing": []}
    assert run_json(mtaq, "resume", "--all") == {"removed": [everything], "missing": []}


def test_throttle_test_command_shows_which_rule_sets_each_limit(mtaq):
    wide = run_json(mtaq, "throttle", "add", "--messages", "100", "--connections", "5")["id"]
    narrow = run_json(mtaq, "throttle", "add", "--pool", "bulk", "--site", "*.example.net", "--messages", "10")["id"]
    path_options = ["--pool", "bulk", "--domain", "example.com", "--site", "mx.example.net"]
    assert run_json(mtaq, "throttle", "test", *path_options) == [
        {"limit": "messages per minute", "amount": "10", "throttle": narrow},
        {"limit": "connections", "amount": "5", "throttle": wide},
    ]


def test_tls_test_command_shows_most_specific_rule_or_exits_1(mtaq):
    assert mtaq("tls", "test", "--domain", "example.com")[:2] == (
        exits.FAILURE,
        "no TLS rule matches; delivery-security applies\n",
    )
    wide = run_json(mtaq, "tls", "add", "required")["id"]
    narrow = run_json(mtaq, "tls", "add", "optional", "--site", "*.example.net")["id"]
    assert run_json(mtaq, "tls", "test", "--domain", "example.com") == [{"id": wide, "level": "required"}]
    path_options = ["--domain", "example.com", "--site", "mx.example.net"]
    assert run_json(mtaq, "tls", "test", *path_options) == [{"id": narrow, "level": "optional"}]


def test_rewrite_test_command_prints_rewritten_message_or_exits_1(mtaq):
    assert mtaq("rewrite", "add", "--recipient", "*@a.example", "--new-recipient", r"\1@b.example")[0] == exits.OK
    assert run_json(mtaq, "rewrite", "test", "ann@a.example")["recipient"] == "ann@b.example"
    assert "ann@b.example" in mtaq("rewrite", "test", "ann@a.example")[1]
    assert mtaq("rewrite", "test", "ann@c.example")[:2] == (exits.FAILURE, "no rule applies\n")


@pytest.mark.parametrize("command", ["flood", "response"])
def test_flood_test_and_response_test_commands_print_matching_reply_patterns_or_exit_1(mtaq, command):
    effect = ["--pause", "5m"] if command == "flood" else ["--action", "fail"]
    rule = run_json(mtaq, command, "add", "--code", "4xx", "--text", "too many", *effect)
    assert run_json(mtaq, command, "test", "--code", "421", "Too many connections") == [rule]
    assert mtaq(command, "test", "--code", "521", "Too many connections")[0] == exits.FAILURE


def test_suppressions_can_be_added_shown_listed_and_removed(mtaq):
    status, out, _ = mtaq("suppress", "add", "Ann@example.com", "*@example.org", "--tag", "spring", "--reason", "asked")
    assert (status, out) == (exits.OK, "suppressed ann@example.com\nsuppressed example.org\n")
    (found,) = run_json(mtaq, "suppress", "show", "ANN@example.com")
    assert (found["pattern"], found["tag"], found["reason"]) == ("ann@example.com", "spring", "asked")
    status, out, _ = mtaq("suppress", "show", "bob@example.com")
    assert (status, out) == (exits.FAILURE, "bob@example.com is not suppressed\n")
    assert [row["pattern"] for row in run_json(mtaq, "suppress", "list", "--limit", "1")] == ["ann@example.com"]
    assert mtaq("suppress", "remove", "ann@example.com")[0] == exits.FAILURE
    assert mtaq("suppress", "remove", "ann@example.com", "--tag", "spring")[:2] == (
        exits.OK,
        "removed ann@example.com\n",
    )


SUPPRESSIONS_CSV = """\
\ufeffpattern,reason,expires,sender-domain,tag
# from the old system

Ann@example.com
bob@example.com,"bounced, often",2036-01-01 00:00:00,<>,spring
*.example.org,,,shop.example
no such thing
c@example.com,a,b,c,d,e
d@example.com,x,yesterday
"unfinished
"""


def test_suppression_import_reports_invalid_lines_and_round_trips_with_export(mtaq, tmp_path):
    (tmp_path / "list.csv").write_text(SUPPRESSIONS_CSV, "utf-8")
    status, out, err = mtaq("suppress", "import", str(tmp_path / "list.csv"), "--reason", "imported")
    assert (status, out) == (exits.DATA, "imported 3, 4 lines were invalid\n")
    assert re.findall(r"list.csv:(\d+):", err) == ["7", "8", "9", "10"]
    assert "1 entry is restricted to a tag" in err
    status, exported, _ = mtaq("suppress", "export")
    assert (status, exported) == (
        exits.OK,
        "pattern,reason,expires,sender-domain,tag\n"
        "*.example.org,imported,,shop.example,\n"
        "ann@example.com,imported,,,\n"
        'bob@example.com,"bounced, often",2036-01-01 00:00:00,<>,spring\n',
    )
    for pattern, *conditions in (
        ("*.example.org", "--sender-domain", "shop.example"),
        ("ann@example.com",),
        ("bob@example.com", "--sender-domain", "<>", "--tag", "spring"),
    ):
        assert mtaq("suppress", "remove", pattern, *conditions)[0] == exits.OK
    assert mtaq("suppress", "export", "--json")[1] == ""
    (tmp_path / "again.csv").write_text(exported, "utf-8")
    status, out, _ = mtaq("suppress", "import", str(tmp_path / "again.csv"), "--json")
    assert (status, json.loads(out)) == (exits.OK, {"imported": 3, "wrong": 0})
    assert mtaq("suppress", "export")[1] == exported


def test_suppression_with_quoted_local_part_survives_export_and_import(mtaq, tmp_path):
    quoted = r'"a \"b\" \\ c,d"@example.com'
    assert mtaq("suppress", "add", quoted)[0] == exits.OK
    exported = mtaq("suppress", "export")[1]
    (tmp_path / "list.csv").write_text(exported, "utf-8")
    assert run_json(mtaq, "suppress", "import", str(tmp_path / "list.csv")) == {"imported": 1, "wrong": 0}
    assert mtaq("suppress", "export")[1] == exported
    assert len(run_json(mtaq, "suppress", "list")) == 1
    assert mtaq("suppress", "show", quoted)[0] == exits.OK


SPREADSHEET = """\
E-Mail;Grund;Bis;Tag
Ada <Ada@example.com>;müde;31.12.2036;
mailto:bob@example.com;;01/02/2036;
mailto:eve@example.com;;;
grace@example.com;;49676;spring
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1252"])
def test_suppression_import_reads_spreadsheet_csv_and_rejects_ambiguous_dates(mtaq, tmp_path, encoding):
    (tmp_path / "list.csv").write_text(SPREADSHEET, encoding)
    status, out, err = mtaq("suppress", "import", str(tmp_path / "list.csv"))
    assert (status, out) == (exits.DATA, "imported 2, 2 lines were invalid\n")
    assert [line.split(":")[1] for line in err.splitlines()][:2] == ["3", "5"]
    assert mtaq("suppress", "export")[1].splitlines()[1:] == [
        "ada@example.com,müde,2036-12-31 00:00:00,,", "eve@example.com,,,,"
    ]  # fmt: skip


def test_suppression_import_sanitizes_and_truncates_reason_instead_of_rejecting(mtaq, tmp_path):
    (tmp_path / "list.csv").write_text(
        f"email;reason\nann@example.com;\x1b[31mleft\tus\x00\x1b[0m\nbob@example.com;{'long ' * 200}\n", "utf-8"
    )
    assert mtaq("suppress", "import", str(tmp_path / "list.csv")) == (exits.OK, "imported 2\n", "")
    ann, bob = run_json(mtaq, "suppress", "list")
    assert ann["reason"] == "left us"
    assert (bob["reason"][:9], bob["reason"][-1], len(bob["reason"])) == ("long long", "…", 500)


def test_suppression_import_rejects_file_with_ambiguous_columns(mtaq, tmp_path):
    (tmp_path / "list.csv").write_text("email,email 2\nann@example.com,bob@example.com\n")
    status, out, err = mtaq("suppress", "import", str(tmp_path / "list.csv"))
    assert (status, out) == (exits.DATA, "")
    assert "list.csv:1: " in err
    assert "'email 2'" in err
    assert run_json(mtaq, "suppress", "list") == []


def test_suppression_import_prints_first_20_errors_and_counts_the_rest(mtaq, tmp_path):
    (tmp_path / "list.csv").write_text("ann@example.com\n" + "ann@\n" * 100)
    status, out, err = mtaq("suppress", "import", str(tmp_path / "list.csv"))
    assert (status, out) == (exits.DATA, "imported 1, 100 lines were invalid\n")
    assert len(err.splitlines()) == 21
    assert "80 more" in err


def test_interrupted_suppression_import_reports_progress_and_can_be_rerun(mtaq, tmp_path):
    content = "".join(f"a{number}@example.com\n" for number in range(12_000)).encode()
    fifo, whole = tmp_path / "fifo", tmp_path / "list.csv"
    os.mkfifo(fifo)
    whole.write_bytes(content)

    def interrupt() -> None:
        with fifo.open("wb") as file:
            file.write(content)
            file.flush()
            deadline = time.monotonic() + 60
            while time.monotonic() < deadline and stored() == 0:
                time.sleep(0.05)
            os.kill(os.getpid(), signal.SIGTERM)
            finished.wait(60)

    def stored() -> int:
        database = Database(f"sqlite:///{tmp_path}/data/mtaq.db")
        with contextlib.suppress(StateUnavailable), contextlib.closing(database):
            database.open()
            return len(list(itertools.islice(SuppressionStore(database).all(datetime.now(UTC)), 1)))
        return 0

    finished = threading.Event()
    writer = threading.Thread(target=interrupt)
    writer.start()
    status, _, err = mtaq("suppress", "import", str(fifo))
    finished.set()
    writer.join()
    assert status == exits.INTERRUPTED
    assert re.search(r"the first (5000|10000) entries are stored", err)
    assert run_json(mtaq, "suppress", "import", str(whole)) == {"imported": 12_000, "wrong": 0}
    assert mtaq("suppress", "export")[1].count("\n") == 12_001


def test_suppression_whose_local_part_starts_with_mailto_survives_export_and_import(mtaq, tmp_path):
    assert mtaq("suppress", "add", '"mailto:bob"@example.com')[0] == exits.OK
    exported = mtaq("suppress", "export")[1]
    assert mtaq("suppress", "remove", '"mailto:bob"@example.com')[0] == exits.OK
    (tmp_path / "list.csv").write_text(exported)
    assert run_json(mtaq, "suppress", "import", str(tmp_path / "list.csv")) == {"imported": 1, "wrong": 0}
    assert mtaq("suppress", "export")[1] == exported


def test_suppression_import_reads_stdin_and_skips_overlong_line(mtaq, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO("a@example.com\n" + "x" * 100_000 + "\nb@example.com\n"))
    status, out, err = mtaq("suppress", "import", "-")
    assert (status, out.startswith("imported 2")) == (exits.DATA, True)
    assert len(err) < 20_000


def test_suppress_import_and_dkim_add_commands_report_missing_input_file_by_name(mtaq, tmp_path):
    for arguments in (["suppress", "import"], ["dkim", "add", "example.com", "s1", "--key"]):
        status, _, err = mtaq(*arguments, str(tmp_path / "none"))
        assert status == exits.OS_ERROR
        assert "none: No such file" in err


def test_dkim_commands_print_dns_record_and_show_private_key_only_on_reveal(mtaq, tmp_path):
    status, out, _ = mtaq("dkim", "generate", "example.com", "s1", "--algorithm", "ed25519", "--signs", "*.example.com")
    assert status == exits.OK
    assert out.startswith('s1._domainkey.example.com. IN TXT ( "v=DKIM1; k=ed25519; p=')
    record = run_json(mtaq, "dkim", "record", "s1._domainkey.example.com")
    assert (record["type"], len(base64.b64decode(record["content"].rpartition("p=")[2]))) == ("TXT", 32)
    pem = mtaq("dkim", "reveal", "s1._domainkey.example.com")[1]
    assert pem.startswith("-----BEGIN PRIVATE KEY-----")
    secret = pem.splitlines()[1]
    for command in ("list", "show", "remove"):
        for flag in ([], ["--json"]):
            status, out, err = mtaq(
                "dkim", command, *([] if command == "list" else ["s1._domainkey.example.com"]), *flag
            )
            assert secret not in out + err
    assert mtaq("dkim", "reveal", "s1._domainkey.example.com")[0] == exits.FAILURE
    (tmp_path / "key.pem").write_text(pem)
    shown = run_json(
        mtaq, "dkim", "add", "example.com", "s2", "--key", str(tmp_path / "key.pem"), "--header", "List-Id"
    )
    assert (shown["algorithm"], shown["headers"], "pem" in shown) == ("ed25519-sha256", ["list-id"], False)
    assert run_json(mtaq, "dkim", "record", shown["id"])["content"] == record["content"]


def test_dkim_commands_refuse_to_overwrite_key_and_do_not_echo_invalid_key(mtaq, monkeypatch):
    assert mtaq("dkim", "generate", "example.com", "s1", "--algorithm", "ed25519")[0] == exits.OK
    status, _, err = mtaq("dkim", "generate", "example.com", "s1")
    assert status == exits.USAGE
    assert "already exists" in err
    monkeypatch.setattr("sys.stdin", io.StringIO(generate("ed25519-sha256").replace("BEGIN", "SECRET")))
    status, _, err = mtaq("dkim", "add", "example.com", "s2", "--key", "-")
    assert status == exits.USAGE
    assert "SECRET" not in err
