"""``mtaq local``, ``block`` and ``source``: their output, effects and exit statuses."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.cli.main import main
from mtaq.rules.database import Database
from mtaq.runtime import exits
from tests.integration.runtime.test_ports_and_users import world_readable_python
from tests.support.queues import MAX_WAIT_S, unique_name

PROJECT = Path(__file__).parents[3]

Mtaq = Callable[..., tuple[int, str, str]]


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    return {
        "data-directory": str(tmp_path / "data"),
        "run-directory": str(tmp_path / "run"),
        "rabbitmq-address": f"embedded://{tmp_path}/queue",
    }


@pytest.fixture
def mtaq(settings: dict[str, str], capsys: pytest.CaptureFixture[str]) -> Mtaq:
    """Runs a command line, and returns its exit status, stdout and stderr."""
    if os.geteuid() != 0:
        Path(settings["data-directory"]).mkdir()

    def run(*arguments: str) -> tuple[int, str, str]:
        status = main([*arguments, *(f"--{key}={value}" for key, value in settings.items())])
        printed = capsys.readouterr()
        return status, printed.out, printed.err

    return run


def list_rules(mtaq: Mtaq, group: str) -> list[dict[str, object]]:
    status, out, _ = mtaq(group, "list", "--json")
    assert status == exits.OK
    rows: list[dict[str, object]] = json.loads(out)
    return rows


def test_local_addresses_are_normalized_added_listed_and_removed(mtaq):
    status, out, _ = mtaq("local", "add", "Ann@Example.com", "*@example.org", "--comment", "ours")
    assert (status, out) == (exits.OK, "added ann@example.com (exact)\nadded *@example.org (wildcard)\n")
    assert mtaq("local", "add", "ann@example.com")[1] == "already exists: ann@example.com (exact)\n"
    rows = [(row["pattern"], row["kind"], row["comment"]) for row in list_rules(mtaq, "local")]
    assert rows == [("ann@example.com", "exact", ""), ("*@example.org", "wildcard", "ours")]
    status, out, err = mtaq("local", "remove", "ANN@example.com", "bob@example.com")
    assert (status, out, err) == (exits.FAILURE, "removed ann@example.com\n", "mtaq: there is no bob@example.com\n")
    assert [row["pattern"] for row in list_rules(mtaq, "local")] == ["*@example.org"]


def test_local_test_command_shows_matching_pattern_and_exits_1_for_non_local_address(mtaq):
    assert mtaq("local", "add", "--kind", "regex", r"a+@example\.com")[0] == exits.OK
    assert mtaq("local", "test", "AAA@example.com")[0] == exits.OK
    status, out, _ = mtaq("local", "test", "aaa@example.com", "postmaster", "--json")
    assert status == exits.FAILURE
    assert json.loads(out) == [
        {"address": "aaa@example.com", "local": True, "pattern": r"a+@example\.com", "kind": "regex"},
        {"address": "postmaster", "local": False, "pattern": None, "kind": None},
    ]


def test_network_blocks_are_added_with_reason_and_expiry_listed_and_removed(mtaq):
    assert mtaq("block", "add", "2001:db8::/32", "192.0.2.1", "--reason", "spam", "--for", "1d")[0] == exits.OK
    assert mtaq("block", "add", "192.0.2.0/24")[1] == "blocked 192.0.2.0/24\n"
    rows = list_rules(mtaq, "block")
    assert [(row["network"], row["reason"], row["automatic"], row["expires"] is None) for row in rows] == [
        ("192.0.2.0/24", "", False, True),
        ("192.0.2.1/32", "spam", False, False),
        ("2001:db8::/32", "spam", False, False),
    ]
    status, out, _ = mtaq("block", "remove", "192.0.2.1", "10.0.0.0/8", "--json")
    assert status == exits.FAILURE
    assert json.loads(out) == {"removed": ["192.0.2.1/32"], "missing": ["10.0.0.0/8"]}


def test_source_command_replaces_and_removes_ehlo_name_of_source_ip(mtaq):
    for name in ("a.example.com", "B.example.com"):
        assert mtaq("source", "set", "2001:DB8::1", name)[0] == exits.OK
    assert [(row["ip"], row["name"]) for row in list_rules(mtaq, "source")] == [("2001:db8::1", "b.example.com")]
    assert mtaq("source", "remove", "2001:db8::1") == (exits.OK, "removed 2001:db8::1\n", "")
    assert mtaq("source", "remove", "2001:db8::1")[0] == exits.FAILURE


def test_changing_ehlo_name_of_source_ip_keeps_its_proxy(mtaq, settings, tmp_path):
    (tmp_path / "password").write_text("secret")
    login = ("--username", "ann", "--password-file", str(tmp_path / "password"))
    assert mtaq("source", "set", "192.0.2.1", "a.example.com", "--proxy", "one.test", *login)[0] == exits.OK
    for options, expected in [
        ((), ("one.test:1080", "ann", "secret")),
        (("--proxy", "two.test"), ("two.test:1080", None, None)),
    ]:
        assert mtaq("source", "set", "192.0.2.1", "b.example.com", *options)[0] == exits.OK
        with contextlib.closing(Database(f"sqlite://{settings['data-directory']}/mtaq.db")) as database:
            [source] = database.list_rules("sources")
        assert (source.ehlo_name, source.proxy, source.username, source.password) == ("b.example.com", *expected)


@pytest.mark.parametrize(
    "proxy", ["socks5://ann:secret@proxy.test", "proxy.test:1080:ann:secret", "ann:secret@[::1]:1"]
)
def test_password_in_a_proxy_address_is_not_echoed(mtaq, proxy):
    status, _, err = mtaq("source", "set", "192.0.2.1", "a.example.com", "--proxy", proxy)
    assert status == exits.USAGE
    assert "secret" not in err


def test_malformed_suppression_pattern_is_rejected_by_add_but_accepted_by_remove(mtaq):
    pattern = "ann@example.com,*@example.org"
    assert mtaq("suppress", "add", pattern)[0] == exits.USAGE
    assert mtaq("suppress", "add", '"ann@home"@example.com')[0] == exits.OK
    assert mtaq("force-error", "add", '"ann@home"@example.com', "--code", "550")[0] == exits.OK
    assert json.loads(mtaq("suppress", "remove", pattern, "--json")[1])["missing"] == [pattern]


@pytest.mark.parametrize(
    ("group", "expected_output"),
    [("local", "no local addresses"), ("block", "no blocked networks"), ("source", "no EHLO names configured")],
)
def test_empty_rule_list_prints_message_or_empty_json_array(mtaq, group, expected_output):
    assert mtaq(group, "list") == (exits.OK, f"{expected_output}\n", "")
    assert list_rules(mtaq, group) == []


@pytest.mark.parametrize(
    "arguments",
    [
        ("local", "add", "no-address"),
        ("local", "add", "--kind", "regex", "("),
        ("local", "add", "--kind", "wildcard", "*"),
        ("local", "add"),
        ("local", "test", "no-address"),
        ("local", "test", "\udcff@example.com"),
        ("block", "add", "192.0.2.1/24"),
        ("block", "add", "192.0.2.1", "--for", "soon"),
        ("source", "set", "192.0.2.0/24", "a.example.com"),
        ("source", "set", "192.0.2.1", "not a name"),
    ],
)
def test_invalid_local_block_and_source_arguments_exit_with_usage_error(mtaq, arguments):
    status, out, err = mtaq(*arguments)
    assert (status, out) == (exits.USAGE, "")
    assert err
    assert list_rules(mtaq, "local") == []


def test_multiline_comment_is_flattened_and_long_reason_is_truncated(mtaq):
    assert mtaq("local", "add", "ann@example.com", "--comment", "two\nlines")[0] == exits.OK
    assert [row["comment"] for row in list_rules(mtaq, "local")] == ["two lines"]
    assert mtaq("block", "add", "192.0.2.1", "--reason", "x" * 501)[0] == exits.OK
    assert [row["reason"] for row in list_rules(mtaq, "block")] == ["x" * 499 + "…"]


def test_command_run_as_root_creates_files_owned_by_data_directory_owner(mtaq, settings, tmp_path):
    if os.geteuid() != 0:
        pytest.skip("only root can change file ownership")
    data = Path(settings["data-directory"])
    data.mkdir()
    os.chown(data, 12345, 12345)
    assert mtaq("source", "set", "192.0.2.1", "a.example.com")[0] == exits.OK
    assert {path.stat().st_uid for path in data.iterdir()} == {12345}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")
def test_command_drops_to_configured_user_and_other_users_get_exit_77(settings, public_path):
    settings = settings | {key: str(public_path / key) for key in settings if key.endswith("-directory")}
    python, environment = world_readable_python()
    arguments = [f"--{key}={value}" for key, value in settings.items()]

    def run(*extra: str, user: int | None = None) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*python, "-m", "mtaq", "local", *extra, *arguments], user=user, group=user, extra_groups=[],
            cwd=PROJECT, env=os.environ | environment, capture_output=True, text=True, timeout=MAX_WAIT_S,
        )  # fmt: skip

    added = run("add", "ann@example.com", "--user=nobody")
    assert added.returncode == exits.OK, added.stderr
    data = Path(settings["data-directory"])
    assert {path.stat().st_uid for path in (data, *data.iterdir())} == {65534}
    data.chmod(0o755)
    other_user = run("list", user=12345)
    assert other_user.returncode == exits.NO_PERMISSION
    assert "Permission denied" in other_user.stderr
    assert "Traceback" not in other_user.stderr


def test_unusable_database_exits_78_and_unreachable_one_exits_69_without_password(mtaq, settings):
    settings["database-address"] = "sqlite:///no/such/folder/mtaq.db"
    assert mtaq("block", "list")[0] == exits.CONFIG
    settings["database-address"] = "postgresql://mtaq:hunter2@127.0.0.1:1/mtaq"
    status, out, err = mtaq("block", "list")
    assert (status, out) == (exits.UNAVAILABLE, "")
    assert "hunter2" not in err


@pytest.mark.peers
def test_local_block_and_source_commands_work_on_postgresql(mtaq, settings, postgresql):
    settings["database-address"] = postgresql.create_database()
    test_local_addresses_are_normalized_added_listed_and_removed(mtaq)
    test_network_blocks_are_added_with_reason_and_expiry_listed_and_removed(mtaq)
    test_source_command_replaces_and_removes_ehlo_name_of_source_ip(mtaq)


@pytest.mark.rabbitmq
async def test_rule_change_is_broadcast_and_still_saved_when_broker_is_down(settings, rabbitmq, tmp_path):
    exchange, broadcasts = unique_name("cluster"), list[bytes]()
    settings |= {"rabbitmq-address": rabbitmq.address, "cluster-exchange": exchange}
    broker = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address)))
    await broker.start()
    broker.subscribe(exchange, broadcasts.append)
    await until(lambda: broadcasts == [b""])
    arguments = [f"--{key}={value}" for key, value in settings.items()]
    assert await asyncio.to_thread(main, ["source", "set", "192.0.2.1", "a.example.com", *arguments]) == exits.OK
    await until(lambda: broadcasts == [b"", b"changed"])
    await broker.close()
    settings["rabbitmq-address"] = "amqp://127.0.0.1:1/"
    arguments = [f"--{key}={value}" for key, value in settings.items()]
    assert await asyncio.to_thread(main, ["source", "set", "192.0.2.2", "b.example.com", *arguments]) == exits.OK
    database = Database(f"sqlite://{tmp_path}/data/mtaq.db")
    database.open()
    assert len(database.list_rules("sources")) == 2
    database.close()


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(MAX_WAIT_S):
        while not condition():
            await asyncio.sleep(0.02)
