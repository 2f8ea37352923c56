"""Postfix as a receiving server, with strict line endings, optional or mandatory TLS, and a readable mailbox."""

from __future__ import annotations

import socket
import threading
from pathlib import Path

from tests.benchmarks.postfix import Postfix
from tests.support.peers_base import DOMAIN, LATER, MAX_BYTES, NOBODY, Peer, certificate
from tests.support.ports import free_port

#: Recipients with this prefix are accepted only on the second attempt.
GREYLISTED = "greylisted"

_MAIN = """\
# All of Postfix's defences against SMTP smuggling.
smtpd_forbid_bare_newline = yes
smtpd_forbid_bare_newline_exclusions =
smtpd_forbid_unauth_pipelining = yes
smtpd_data_restrictions = reject_unauth_pipelining
strict_rfc821_envelopes = yes
smtpd_helo_required = yes
message_reject_characters = \\0
message_size_limit = {max_bytes}
mailbox_size_limit = 0
virtual_mailbox_limit = 0
smtpd_tls_chain_files = {key}, {chain}
smtpd_tls_security_level = may
smtpd_tls_received_header = yes
# Treat every client as remote, so that headers are not rewritten.
local_header_rewrite_clients =
smtpd_relay_restrictions = reject_unauth_destination
smtpd_recipient_restrictions =
    check_recipient_access inline:{{ {{ {later}@{domain} = 450 4.2.1 come back }} }}
    check_policy_service inet:127.0.0.1:{policy_port}
virtual_mailbox_domains = {domain}, example.org
virtual_mailbox_base = {directory}/mail
virtual_mailbox_maps = regexp:{directory}/conf/mailboxes
virtual_uid_maps = static:{uid}
virtual_gid_maps = static:{uid}
# Success DSNs are delivered to the mailbox too.
default_transport = error:nowhere
"""

_MASTER = """\
127.0.0.1:{encrypted_port} inet n - n - - smtpd
    -o smtpd_tls_security_level=encrypt
tlsmgr unix - - n 1000? 1 tlsmgr
virtual unix - n n - - virtual
"""

_UID = 65534


class Greylist:
    """A Postfix policy service that defers each greylisted recipient once."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._server.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._server.close()

    def _accept(self) -> None:
        while True:
            try:
                peer, _ = self._server.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(peer,), daemon=True).start()

    def _serve(self, peer: socket.socket) -> None:
        with peer, peer.makefile("rw", encoding="utf-8", newline="\n") as lines:
            request: dict[str, str] = {}
            for line in lines:
                name, equals, value = line.rstrip("\n").partition("=")
                if equals:
                    request[name] = value
                    continue
                lines.write(f"action={self._decide(request)}\n\n")
                lines.flush()
                request = {}

    def _decide(self, request: dict[str, str]) -> str:
        recipient = request.get("recipient", "")
        if not recipient.startswith(GREYLISTED) or recipient in self._seen:
            return "DUNNO"
        self._seen.add(recipient)
        return "DEFER_IF_PERMIT 4.2.0 Greylisted, see you in a minute"


class PostfixReceiver(Postfix, Peer):
    """Postfix with mailboxes for ``example.com``.

    Attributes:
        encrypted_port: A second port, which requires STARTTLS.
    """

    name = "postfix-receiver"
    line_end = b"\n"

    def __init__(self, directory: Path) -> None:
        self._greylist = Greylist()
        super().__init__(directory, sessions=10, settings="")
        self.encrypted_port = free_port()
        self.mail = self.directory / "mail"
        key, chain = certificate(self.directory, "mx.example.com")
        conf = self.directory / "conf"
        # NOBODY is the only unknown user. All others, even with very long local parts, share one mailbox.
        (conf / "mailboxes").write_text(f"!/^{NOBODY}@/ box/\n")
        settings = _MAIN.format(
            max_bytes=MAX_BYTES, key=key, chain=chain, later=LATER, domain=DOMAIN, directory=self.directory, uid=_UID,
            policy_port=self._greylist.port,
        )  # fmt: skip
        main = (conf / "main.cf").read_text().splitlines(keepends=True)
        overridden = {line.split(" ", 1)[0] for line in settings.splitlines()}
        (conf / "main.cf").write_text(
            "".join(line for line in main if line.split(" ", 1)[0] not in overridden) + settings
        )
        with (conf / "master.cf").open("a") as master:
            master.write(_MASTER.format(encrypted_port=self.encrypted_port))
        self.mail.mkdir()
        self.mail.chmod(0o777)

    def stop(self) -> None:
        super().stop()
        self._greylist.close()

    def connections(self) -> int:
        """Return the number of connections in the log."""
        return self.log.read_bytes().count(b": connect from ")

    def kept(self) -> list[bytes]:
        directory = self.mail / "box" / "new"
        return [path.read_bytes() for path in directory.iterdir()] if directory.exists() else []
