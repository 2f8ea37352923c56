"""Relays that sign with 2048-bit RSA DKIM keys: mtaq, and Postfix with OpenDKIM."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.benchmarks.checks import DOMAIN
from tests.benchmarks.peers import SmtpSink, end, wait_listening
from tests.benchmarks.postfix import PostfixRelay
from tests.benchmarks.processes import Group, Groups
from tests.benchmarks.relay import Mtaq
from tests.support.dkim_signer import private_pem, rsa_key
from tests.support.opendkim import OPENDKIM
from tests.support.ports import free_port

_SELECTOR = "s1"

_OPENDKIM = """\
Mode s
Domain {domain}
Selector {selector}
KeyFile {directory}/opendkim.pem
RequireSafeKeys no
Canonicalization relaxed/relaxed
InternalHosts 127.0.0.1
Socket inet:{port}@127.0.0.1
PidFile {directory}/opendkim.pid
UserID root
Syslog no
"""


class PostfixSigning(PostfixRelay):
    """Postfix with the OpenDKIM milter. It defers mail if the milter is unavailable."""

    name = "postfix-opendkim"

    def __init__(self, directory: Path, *, sessions: int, sink: SmtpSink, certificate: Path | None = None) -> None:
        self._milter_port = free_port()
        milter = f"smtpd_milters = inet:127.0.0.1:{self._milter_port}\nmilter_default_action = tempfail\n"
        super().__init__(directory, sessions=sessions, sink=sink, settings=milter, certificate=certificate)
        self._milter: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start OpenDKIM, then Postfix."""
        settings, output = self.directory / "opendkim.conf", self.directory / "opendkim.output"
        (self.directory / "opendkim.pem").write_bytes(private_pem(rsa_key(2048)))
        settings.write_text(
            _OPENDKIM.format(domain=DOMAIN, selector=_SELECTOR, directory=self.directory, port=self._milter_port)
        )
        with output.open("wb") as file:
            self._milter = subprocess.Popen(
                [OPENDKIM, "-f", "-x", settings], stdout=file, stderr=file, start_new_session=True
            )
        wait_listening(self._milter_port, self._milter, output.read_text)
        super().start()

    def stop(self) -> None:
        """Stop Postfix, then OpenDKIM."""
        super().stop()
        if self._milter is not None:
            end(self._milter)

    def groups(self) -> Groups:
        """Return the processes of Postfix, the sink and OpenDKIM."""
        assert self._milter is not None
        return {**super().groups(), "opendkim": Group((self._milter.pid,), tree=True)}


def generate_signing_key(relay: Mtaq) -> None:
    """Give *relay* a DKIM key for the load's sender."""
    relay.run("dkim", "generate", DOMAIN, _SELECTOR)
