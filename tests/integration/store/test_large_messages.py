"""Large messages, whose content is in the message store, from SMTP through a script to delivery."""

from __future__ import annotations

import base64
import hashlib
import itertools
import json
import os
import smtplib
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from mtaq.client.sync import connect
from mtaq.examples.webhook import as_posted
from tests.support.cli import run_cli
from tests.support.instance import Relay, Sink, wait_until
from tests.support.s3_server import CannotInstall, S3Server

MB = 1_000_000
#: Has leading dots, non-ASCII text, and a length that does not align with blocks.
LINE = b".." + b"x" * 300 + "Grüße".encode() + b"\r\n"
HEADER = b"From: ada@example.org\r\nTo: bob@example.com\r\nSubject: large\r\nX-MQ-Tag: film\r\n\r\n"


def large_message(size_bytes: int) -> bytes:
    """Return a message of about that size."""
    return HEADER + LINE * (size_bytes // len(LINE))


def body_hash(content: bytes) -> str:
    return hashlib.sha256(content[content.index(b"\r\n\r\n") :]).hexdigest()


@pytest.fixture
def sink(tmp_path: Path) -> Iterator[Sink]:
    instance = Sink(tmp_path)
    instance.start()
    yield instance
    instance.cleanup()


def start_relay(directory: Path, sink: Sink, **options: object) -> Relay:
    """Start a relay with a message store."""
    defaults: dict[str, object] = {
        "smtp_threads": 1,
        "smtp_maxsize": "200MB",
        "smtp_sink_address": "127.0.0.1",
        "smtp_sink_port": sink.port,
        "rabbitmq_results": "results",
        "storage_address": f"dir://{directory / 'store'}",
        "storage_reschedule": 1,
        "retry_interval": 1,
    }
    relay = Relay(directory, f"embedded://{directory / 'queue'}", **defaults | options)
    relay.start()
    relay.wait_ready()
    return relay


def send(relay: Relay, content: bytes, *recipients: str) -> None:
    with smtplib.SMTP("127.0.0.1", relay.port, timeout=300) as client:
        client.sendmail("ada@example.org", recipients or ["bob@example.com"], content)


def stored_objects(directory: Path) -> list[Path]:
    return [path for path in (directory / "store").rglob("*") if len(path.name) == 32]


def test_large_message_is_stored_once_and_relayed_by_script_without_store_access(tmp_path: Path, sink: Sink):
    relay = start_relay(tmp_path, sink)
    try:
        content = large_message(5 * MB)
        send(relay, content, "bob@example.com", "eve@example.com")
        with connect(relay.options["rabbitmq-address"], storage="") as queues:
            for number, message in enumerate(queues.consume("inbox", prefetch=1), 1):
                with message:
                    assert "mime" not in message
                    assert message["extracted"]["subject"] == "large"
                    assert message["tags"] == ["film"]
                    assert message["size"] == len(content)
                    queues.publish("outbox", message)
                if number == 2:
                    break
        wait_until(lambda: sum(len(note["forward-paths"]) for note in sink.notes()) == 2, "both copies")
        assert {body_hash(each) for each in sink.contents()} == {body_hash(content)}
        assert b"X-MQ-" not in sink.contents()[0]
        assert len(stored_objects(tmp_path)) == 1
        checked = run_cli("store", "check", "--config", str(relay.configuration))
        assert "OK: 1 objects" in checked.stdout, checked.stderr
    finally:
        relay.cleanup()


def test_script_can_read_and_modify_stored_content(tmp_path: Path, sink: Sink):
    relay = start_relay(tmp_path, sink)
    try:
        content = large_message(10 * MB)
        send(relay, content)
        with connect(relay.options["rabbitmq-address"], storage=str(relay.options["storage-address"])) as queues:
            message = next(iter(queues.consume("inbox")))
            with message:
                assert body_hash(message.content) == body_hash(content)
                assert b"".join(message.blocks()) == message.content
                message.content = message.content + b"-- \r\nseen by a script\r\n"
                queues.publish("outbox", message)
        wait_until(lambda: sink.notes(), "the message")
        [arrived] = sink.contents()
        assert body_hash(arrived) == body_hash(content + b"-- \r\nseen by a script\r\n")
        assert len(stored_objects(tmp_path)) == 2
    finally:
        relay.cleanup()


def test_edited_copies_share_one_stored_object(tmp_path: Path, sink: Sink):
    relay = start_relay(tmp_path, sink)
    try:
        content = large_message(3 * MB)
        send(relay, content, "ann@example.com", "bob@example.com", "eve@example.com")
        with connect(relay.options["rabbitmq-address"], storage=str(relay.options["storage-address"])) as queues:
            for message in itertools.islice(queues.consume("inbox"), 3):
                with message:
                    message.subject = "[EXTERNAL] " + message.subject
                    message.append("Sent by Example Ltd")
                    message.forward("outbox")
        wait_until(lambda: sum(len(note["forward-paths"]) for note in sink.notes()) == 3, "all copies")
        for arrived in sink.contents():
            assert body_hash(arrived) == body_hash(content + b"\r\nSent by Example Ltd\r\n")
            assert b"\r\nSubject: [EXTERNAL] large\r\n" in arrived
        assert len(stored_objects(tmp_path)) == 2
    finally:
        relay.cleanup()


@pytest.mark.parametrize("suffix", [b"", b"\xff\r\n"])
def test_webhook_payload_includes_full_content_from_store(tmp_path: Path, sink: Sink, suffix: bytes):
    relay = start_relay(tmp_path, sink)
    try:
        content = large_message(3 * MB) + suffix
        send(relay, content)
        with connect(relay.options["rabbitmq-address"], storage=str(relay.options["storage-address"])) as queues:
            posted = as_posted(next(iter(queues.consume("inbox"))))
        assert "key" not in posted
        assert "mime-header" not in posted
        posted_content = base64.b64decode(posted["mime-base64"]) if suffix else posted["mime"].encode()
        assert body_hash(posted_content) == body_hash(content)
    finally:
        relay.cleanup()


def run_command(relay: Relay, *arguments: str, given: bytes = b"") -> bytes:
    """Run an mtaq command with the configuration of *relay*, and return its output."""
    result = run_cli(*arguments, "--config", str(relay.configuration), given=given)
    assert result.returncode == 0, result.stderr
    return result.stdout.encode()


def test_queue_peek_export_and_import_work_with_stored_content(tmp_path: Path, sink: Sink):
    relay = start_relay(tmp_path, sink)
    content = large_message(2 * MB)
    try:
        send(relay, content)
        [peeked] = [json.loads(line) for line in run_command(relay, "queue", "peek", "inbox", "--json").splitlines()]
        assert run_command(relay, "store", "get", peeked["message"]["key"]) == content
        if "FAKETIME" not in os.environ:  # files keep their real times, and would be too old
            assert json.loads(run_command(relay, "store", "sweep", "--json"))["deleted"] == 0
        exported = run_command(relay, "queue", "export", "inbox", "--no-store")
        assert len(exported) < 5000
        run_command(relay, "queue", "import", "outbox", given=exported)
        wait_until(lambda: sink.notes(), "the message")
        assert body_hash(sink.contents()[0]) == body_hash(content)
    finally:
        relay.cleanup()


def test_store_sweep_keeps_old_content_until_no_queued_message_refers_to_it(tmp_path: Path, sink: Sink):
    relay = start_relay(tmp_path, sink)
    try:
        send(relay, large_message(2 * MB))
        exported = json.loads(run_command(relay, "queue", "export", "inbox"))
        del exported["from"]  # it is imported into the same installation
        exported["body"] = json.dumps(json.loads(exported["body"]) | {"received": "2026-01-01 00:00:00"})
        run_command(relay, "queue", "purge", "inbox", "--yes")
        run_command(relay, "queue", "import", "inbox", given=json.dumps(exported).encode())
        for path in (tmp_path / "store").rglob("*"):
            os.utime(path, (time.time() - 60 * 86400,) * 2)
        if "FAKETIME" not in os.environ:  # files keep their real times, and would be too old
            assert json.loads(run_command(relay, "store", "sweep", "--json"))["deleted"] == 0
        run_command(relay, "queue", "purge", "inbox", "--yes")
        assert json.loads(run_command(relay, "store", "sweep", "--json"))["deleted"] == 1
    finally:
        relay.cleanup()


class UnmountableDirectory:
    """A store on a disk that can be unmounted."""

    def __init__(self, directory: Path) -> None:
        self.address = f"dir://{directory / 'store'}"
        self._directory = directory

    def make_unavailable(self) -> None:
        (self._directory / "store").rename(self._directory / "away")

    def restore(self) -> None:
        (self._directory / "away").rename(self._directory / "store")


class KillableBucket:
    """A store whose server can be killed."""

    def __init__(self, directory: Path) -> None:
        try:
            self._server = S3Server(directory)
        except CannotInstall as reason:
            pytest.skip(str(reason))
        self._server.start()
        self.address = self._server.address
        self.make_unavailable, self.restore = self._server.kill, self._server.start


@pytest.fixture(params=[UnmountableDirectory, pytest.param(KillableBucket, marks=pytest.mark.peers)])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[UnmountableDirectory | KillableBucket]:
    """Each kind of store."""
    instance = request.param(tmp_path)
    yield instance
    if isinstance(instance, KillableBucket):
        instance.make_unavailable()


def test_unavailable_store_gives_451_for_large_mail_and_delays_queued_mail(
    tmp_path: Path, sink: Sink, store: UnmountableDirectory | KillableBucket
):
    """Small messages are unaffected."""
    relay = start_relay(tmp_path, sink, rabbitmq_inbox="outbox", smtp_sink_port=1, storage_address=store.address)
    content = large_message(3 * MB)
    try:
        send(relay, content)
        wait_until(lambda: relay.events("delivery.deferred"), "the first attempt")  # nobody listens on port 1
        store.make_unavailable()
        with pytest.raises(smtplib.SMTPDataError) as rejection:
            send(relay, content)
        assert rejection.value.smtp_code == 451
        assert relay.events("store.lost")
        send(relay, b"Subject: small\r\n\r\nhello\r\n")
        relay.stop()
        relay.options["smtp-sink-port"] = sink.port
        relay.start()
        relay.wait_ready()
        wait_until(lambda: sink.notes(), "the small one")
        wait_until(lambda: [line for line in relay.events("store.lost") if "message_id" in line], "the large one")
        store.restore()
        wait_until(lambda: len(sink.notes()) == 2, "both")
        assert body_hash(content) in {body_hash(each) for each in sink.contents()}
    finally:
        relay.cleanup()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small disk")
def test_full_store_gives_452_but_accepts_messages_that_fit(tmp_path: Path, sink: Sink):
    disk = tmp_path / "store"
    disk.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", str(disk)], capture_output=True)
    if mounted.returncode:
        pytest.skip(f"no small disk here: {mounted.stderr.decode().strip()}")
    relay = start_relay(tmp_path, sink, rabbitmq_inbox="outbox")
    try:
        send(relay, large_message(3 * MB))
        with pytest.raises(smtplib.SMTPDataError) as rejection:
            send(relay, large_message(9 * MB))
        assert rejection.value.smtp_code == 452
        send(relay, large_message(2 * MB))
        wait_until(lambda: len(sink.notes()) == 2, "both")
    finally:
        relay.cleanup()
        subprocess.run(["umount", str(disk)], check=True)


@pytest.mark.parametrize("options", [{"smtp_parse": "full"}, {"smtp_pipeline": "sanitize-html=basic,parse-full"}])
def test_stored_messages_are_still_parsed_and_sanitized(tmp_path: Path, sink: Sink, options: dict[str, str]):
    relay = start_relay(tmp_path, sink, storage_threshold="10KB", **options)
    try:
        send(relay, b"Content-Type: text/html\r\n" + HEADER + b"<p>Hello</p><script>x()</script>\r\n" + LINE * 2000)
        with connect(relay.options["rabbitmq-address"], storage=str(relay.options["storage-address"])) as queues:
            message = next(iter(queues.consume("inbox")))
            assert "key" in message
            assert "Hello" in message["extracted"]["html"]
            assert (b"<script>" in message.content) == ("smtp_pipeline" not in options)
    finally:
        relay.cleanup()
