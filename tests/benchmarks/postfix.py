"""A private Postfix instance with its own port and directory. The system's Postfix service is not touched."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from pathlib import Path

from tests.benchmarks.peers import USER, SmtpSink, end, wait_listening
from tests.benchmarks.processes import Group, Groups, descendants
from tests.support.instance import free_port

_DAEMONS = Path("/usr/lib/postfix/sbin")

#: Tuned for speed: no DNS or reverse lookups, no inflow delay, and long-lived processes. Durability is unchanged:
#: Postfix syncs a message to disk before it replies 250. It logs to a file, as mtaq does.
_MAIN_CF = """\
compatibility_level = 3.6
queue_directory = {directory}/queue
data_directory = {directory}/data
maillog_file = {directory}/log
maillog_file_prefixes = {directory}
myhostname = postfix.test
mydestination =
local_recipient_maps =
alias_maps =
alias_database =
inet_interfaces = 127.0.0.1
inet_protocols = ipv4
mynetworks = 127.0.0.0/8
smtpd_relay_restrictions = permit_mynetworks, reject
smtpd_peername_lookup = no
disable_dns_lookups = yes
default_process_limit = {processes}
max_use = 10000
in_flow_delay = 0s
biff = no
"""

_MASTER_CF = """\
127.0.0.1:{port} inet n - n - - smtpd
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
trace unix - - n - 0 bounce
flush unix n - n 1000? 0 flush
proxymap unix - - n - - proxymap
smtp unix - - n - - smtp
relay unix - - n - - smtp
error unix - - n - - error
discard unix - - n - - discard
retry unix - - n - - error
tlsmgr unix - - n 1000? 1 tlsmgr
tlsproxy unix - - n - 0 tlsproxy
anvil unix - - n - 1 anvil
scache unix - - n - 1 scache
postlog unix-dgram n - n - 1 postlogd
"""


def can_run_postfix() -> bool:
    """Return whether Postfix is installed and can be started, which requires root."""
    return os.geteuid() == 0 and (_DAEMONS / "master").exists()


class Postfix:
    """A private Postfix instance. The Postfix user must be able to traverse *directory*."""

    name = "postfix"

    def __init__(self, directory: Path, *, sessions: int, settings: str) -> None:
        self.port = free_port()
        self.directory = directory / self.name
        self.log = self.directory / "log"
        self._configuration = self.directory / "conf"
        self._process: subprocess.Popen[bytes] | None = None
        for name in ("conf", "queue", "data"):
            (self.directory / name).mkdir(parents=True)
        shutil.chown(self.directory / "data", USER)
        main = _MAIN_CF.format(directory=self.directory, processes=max(100, 4 * sessions))
        (self._configuration / "main.cf").write_text(main + settings)
        (self._configuration / "master.cf").write_text(_MASTER_CF.format(port=self.port))

    def start(self) -> None:
        """Start Postfix and wait until it listens."""
        with (self.directory / "output").open("wb") as output:
            self._process = subprocess.Popen(
                ["postfix", "-c", str(self._configuration), "start-fg"],
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip
        wait_listening(self.port, self._process, self._read_log)

    def stop(self) -> None:
        """Stop all Postfix processes."""
        if self._process is not None:
            children = descendants(self._process.pid)
            end(self._process)
            for pid in children:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def groups(self) -> Groups:
        """Return the Postfix process tree."""
        assert self._process is not None
        return {"postfix": Group((self._process.pid,), tree=True)}

    def _read_log(self) -> str:
        return "".join(path.read_text() for path in (self.directory / "output", self.log) if path.exists())


class PostfixHold(Postfix):
    """Postfix that puts every message on hold: its minimum work for a 250, like mtaq without a consumer.

    Nothing is deleted between loads, because ext4 skips recently freed inodes, which halves Postfix's rate.
    """

    name = "postfix-hold"

    def __init__(self, directory: Path, *, sessions: int) -> None:
        super().__init__(directory, sessions=sessions, settings="smtpd_client_restrictions = static:HOLD\n")
        self._before = 0

    def begin(self) -> None:
        """Start counting messages for a new load."""
        self._before = self._count()

    def wait_done(self, messages: int) -> float:
        """Return immediately: an accepted message is already queued."""
        return 0.0

    def collect(self) -> int:
        """Return the number of messages put on hold since ``begin``."""
        return self._count() - self._before

    def _count(self) -> int:
        return sum(len(files) for _, _, files in os.walk(self.directory / "queue" / "hold"))


class PostfixDiscard(Postfix):
    """Postfix that processes its queue with the cheapest transport, ``discard``."""

    def __init__(self, directory: Path, *, sessions: int) -> None:
        super().__init__(directory, sessions=sessions, settings="default_transport = discard\n")
        self._offset = 0

    def begin(self) -> None:
        """Start counting messages for a new load."""
        self._offset = self.log.stat().st_size if self.log.exists() else 0

    def wait_done(self, messages: int) -> float:
        """Return immediately: an accepted message is already queued."""
        return 0.0

    def collect(self) -> int:
        """Return the number of messages logged as discarded since ``begin``."""
        with self.log.open("rb") as log:
            log.seek(self._offset)
            return sum(b" status=sent (" in line for line in log)


class PostfixRelay(Postfix):
    """Postfix that relays all mail to a sink, over at most *sessions* connections.

    Connection caching is off, because it is slower than a new loopback connection. With a *certificate*, Postfix uses
    STARTTLS on both sides and does cache connections, which saves the handshake.
    """

    def __init__(
        self, directory: Path, *, sessions: int, sink: SmtpSink, settings: str = "", certificate: Path | None = None
    ) -> None:
        settings += (
            f"relayhost = [127.0.0.1]:{sink.port}\n"
            f"smtp_connection_cache_on_demand = {'yes' if certificate else 'no'}\n"
            f"initial_destination_concurrency = {sessions}\n"
            f"default_destination_concurrency_limit = {sessions}\n"
        )
        if certificate is not None:
            settings += (
                f"smtpd_tls_security_level = may\nsmtpd_tls_chain_files = {certificate}\n"
                "smtp_tls_security_level = may\nsmtp_tls_connection_reuse = yes\n"
            )
        super().__init__(directory, sessions=sessions, settings=settings)
        self._sink = sink

    def groups(self) -> Groups:
        """Return the processes of Postfix and the sink."""
        return {**super().groups(), **self._sink.groups()}

    def begin(self) -> None:
        """Start counting messages at the sink."""
        self._sink.begin()

    def wait_done(self, messages: int) -> float:
        """Wait for the last message at the sink."""
        return self._sink.wait_done(messages)

    def collect(self) -> int:
        """Return the number of messages that reached the sink."""
        return self._sink.collect()
