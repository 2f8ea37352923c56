"""Runs Unbound as a validating resolver for a test zone that is signed with dnspython."""

from __future__ import annotations

import shutil
import socket
import subprocess
import time
from pathlib import Path

import dns.dnssec
import dns.dnssectypes
import dns.message
import dns.query
import dns.zone
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.ports import free_port
from tests.support.programs import program_path
from tests.support.waiting import MAX_WAIT_S

PROGRAM = shutil.which(program_path("unbound"))

_BASE_CONFIGURATION = """
server:
    interface: 127.0.0.1@{port}
    port: {port}
    chroot: ""
    username: ""
    directory: "{directory}"
    pidfile: ""
    use-syslog: no
    do-ip6: no
    trust-anchor-file: "{directory}/anchor"
    domain-insecure: "insecure.test"
    local-zone: "test." nodefault
auth-zone:
    name: "signed.test"
    zonefile: "{directory}/signed.test"
    for-downstream: no
    for-upstream: yes
auth-zone:
    name: "insecure.test"
    zonefile: "{directory}/insecure.test"
    for-downstream: no
    for-upstream: yes
"""

_ZONE_HEADER = """\
$TTL 300
@ IN SOA ns owner 1 3600 600 86400 60
@ IN NS ns
ns IN A 127.0.0.1
"""


class Unbound:
    """A context manager that resolves the DNSSEC-signed ``signed.test`` and the unsigned ``insecure.test``."""

    def __init__(self, directory: Path, *, signed: str, insecure: str = "", configuration: str = "") -> None:
        """Write the configuration and the zones to *directory*.

        Args:
            signed: The records of ``signed.test``, in zone file format (RFC 1035 §5).
            insecure: The records of ``insecure.test``.
            configuration: The operator's settings. The test's ports and directories are appended.
        """
        self.address = ("127.0.0.1", free_port(kind=socket.SOCK_DGRAM))
        zone = dns.zone.from_text(_ZONE_HEADER + signed, "signed.test.", relativize=False)
        key = ec.generate_private_key(ec.SECP256R1())
        public = dns.dnssec.make_dnskey(key.public_key(), dns.dnssectypes.Algorithm.ECDSAP256SHA256, flags=257)
        dns.dnssec.sign_zone(zone, keys=[(key, public)], lifetime=3600)
        zone.to_file(str(directory / "signed.test"))
        (directory / "insecure.test").write_text("$ORIGIN insecure.test.\n" + _ZONE_HEADER + insecure)
        (directory / "anchor").write_text(f"signed.test. IN DNSKEY {public}\n")
        self._path = directory / "unbound.conf"
        self._path.write_text(configuration + _BASE_CONFIGURATION.format(port=self.address[1], directory=directory))
        self._log = directory / "unbound.log"

    def __enter__(self) -> Unbound:
        assert PROGRAM is not None
        with self._log.open("wb") as log:
            self._process = subprocess.Popen([PROGRAM, "-d", "-c", str(self._path)], stdout=log, stderr=log)
        deadline = time.monotonic() + MAX_WAIT_S
        while not self._is_responding():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.__exit__()
                raise AssertionError(f"unbound did not start:\n{self._log.read_text()}")
            time.sleep(0.05)
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def _is_responding(self) -> bool:
        query = dns.message.make_query("ns.signed.test.", "A")
        try:
            return bool(dns.query.udp(query, self.address[0], timeout=1, port=self.address[1]).answer)
        except (dns.exception.DNSException, OSError):
            return False
