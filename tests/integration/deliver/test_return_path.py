"""Which mail gets a signed return path: turning on ``feedback-address`` must never cost a delivery."""

from __future__ import annotations

import contextlib
import itertools
from types import SimpleNamespace

import pytest

from mtaq.client.sync import connect
from mtaq.rules.types.dkim import generate
from tests.support.cli import run_cli
from tests.support.dns_thread import running_dns
from tests.support.instance import Relay, Sink, free_port, wait_until

ZONES = {
    "_dmarc.example.org": {"TXT": ["v=DMARC1; p=reject"]},
    "_dmarc.spf.example": {"TXT": ["v=DMARC1; p=reject"]},
    "_dmarc.dkim.example": {"TXT": ["v=DMARC1; p=reject"]},
    "_dmarc.broken.example": "SERVFAIL",
}
KEY = generate("ed25519-sha256")
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def stack(tmp_path_factory):
    """A relay whose default route has no login, and named routes that have one."""
    directory = tmp_path_factory.mktemp("return-path")
    (directory / "password").write_text("secret")
    sink = Sink(directory, "--rule", "certificate: good", "--rule", "login: shop:secret")
    (directory / "open").mkdir()
    open_sink, address = Sink(directory / "open"), f"embedded://{directory}/queue"
    with contextlib.ExitStack() as stack:
        relay = Relay(
            directory, address, feedback_address="bounces@feedback.example.org", smarthost="127.0.0.1",
            smarthost_port=open_sink.port, dns_nameserver=f"127.0.0.1:{stack.enter_context(running_dns(ZONES)).port}",
        )  # fmt: skip
        relay.write_configuration()
        login = f"--username=shop --password-file={directory}/password"
        for command in (
            "dkim generate dkim.example s1",
            f"route add login 127.0.0.1:{sink.port} {login}",
            f"route add opted-in 127.0.0.1:{sink.port} {login} --signed-return-path",
            f"route add to-login 127.0.0.1:{free_port()} {login} --signed-return-path --fallback=login",
            f"route add to-opted-in 127.0.0.1:{free_port()} {login} --fallback=opted-in",
        ):
            result = run_cli(*command.split(), f"--config={relay.configuration}")
            assert result.returncode == 0, result.stderr
        for program in (sink, open_sink, relay):
            stack.callback(program.cleanup)
            program.start()
        relay.wait_ready()
        yield SimpleNamespace(queues=stack.enter_context(connect(address)), sink=sink, open_sink=open_sink)


def is_signed(stack, sender, **properties):
    """Send a message, and return whether it arrived with a signed return path rather than its own."""
    recipient = f"user{next(NUMBERS)}@example.com"
    mail = {"envelope": sender, "recipient": recipient, "mime": f"From: {sender}\r\n\r\nHello\r\n"}
    stack.queues.publish("outbox", mail | properties)

    def find():
        return [note for note in (*stack.sink.notes(), *stack.open_sink.notes()) if recipient in note["forward-paths"]]

    return_path = wait_until(find, f"mail to {recipient}")[0]["reverse-path"]
    assert return_path == sender or return_path.startswith("bounces+")
    return return_path != sender


@pytest.mark.parametrize(
    ("sender", "properties", "expected"),
    [
        ("ada@example.org", {}, True),
        ("ada@no-policy.example", {}, True),
        ("ada@dkim.example", {}, True),
        ("ada@spf.example", {}, False),
        ("ada@broken.example", {}, False),
        ("ada@spf.example", {"dkim": {"domain": "spf.example", "selector": "s", "key": KEY}}, True),
        ("ada@spf.example", {"dkim": {"domain": "example.org", "selector": "s", "key": KEY}}, False),
        ("ada@spf.example", {"connection": {"trusted": False}}, True),
        ("ada@spf.example", {"route": "opted-in"}, False),
    ],
)
def test_return_path_is_kept_if_dmarc_may_depend_on_it(stack, sender, properties, expected):
    assert is_signed(stack, sender, **properties) is expected


@pytest.mark.parametrize(
    ("route", "expected"), [("login", False), ("opted-in", True), ("to-login", False), ("to-opted-in", True)]
)
def test_route_with_login_keeps_return_path_unless_that_route_opts_in(stack, route, expected):
    assert is_signed(stack, "ada@example.org", route=route) is expected


def test_own_smarthost_with_login_keeps_return_path(stack):
    smarthost = {"hostname": "127.0.0.1", "port": stack.sink.port, "username": "shop", "password": "secret"}
    assert not is_signed(stack, "ada@example.org", smarthost=smarthost)
