"""mtaq in a mount namespace in which only its own directories are writable."""

import smtplib
import subprocess
import sys

import httpx2
import pytest

from tests.support.instance import Relay, Sink, free_port, wait_until
from tests.support.waiting import MAX_WAIT_S

UNSHARE = ["unshare", "--map-root-user", "--mount"]
SCRIPT = """set -e
    mount --bind "$0" "$0"
    for path in / /tmp /var/tmp; do if mountpoint -q $path; then mount -o remount,bind,ro $path; fi; done
    cd /
    exec env -u TMPDIR "$@" """


@pytest.mark.peers("unshare")
@pytest.mark.real_startup
def test_relay_and_console_uploads_work_on_read_only_root_without_tmp(tmp_path):
    if subprocess.run([*UNSHARE, "sh", "-c", SCRIPT, tmp_path, "true"], capture_output=True).returncode:
        pytest.skip("cannot create a mount namespace")
    sink, www_port = Sink(tmp_path, "--rule", "certificate: good"), free_port()
    relay = Relay(
        tmp_path, f"embedded://{tmp_path}/queue", rabbitmq_inbox="outbox", www_port=www_port,
        smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port,
    )  # fmt: skip
    try:
        for program in (sink, relay):
            program.python = [*UNSHARE, "sh", "-c", SCRIPT, str(tmp_path), sys.executable]
            program.start()
        relay.wait_ready()
        with smtplib.SMTP("127.0.0.1", relay.port, "client.test", MAX_WAIT_S) as client:
            client.sendmail("ada@example.org", "grace@example.com", b"Subject: hello\r\n\r\nhello\r\n")
        assert wait_until(sink.notes, "the delivery")[0]["tls"]
        response = httpx2.post(
            f"http://127.0.0.1:{www_port}/api/v1/suppressions/import", content="pattern\ngone@example.com\n",
            headers={"Content-Type": "text/csv"}, timeout=MAX_WAIT_S, trust_env=False,
        )  # fmt: skip
        assert response.is_success, response.text
    finally:
        relay.cleanup()
        sink.cleanup()
