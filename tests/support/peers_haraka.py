"""Haraka as a receiving server, with a plugin that stores the output of its Node.js message stream."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from tests.benchmarks.peers import end, wait_listening
from tests.support.instance import ROOT
from tests.support.peers_base import LATER, MAX_BYTES, NOBODY, Peer, certificate
from tests.support.ports import free_port

#: Installed with npm by ``scripts/test``.
PROGRAM = ROOT / ".venv" / "peers" / "node_modules" / "Haraka" / "bin" / "haraka"

#: Settings that are omitted here have no default. Haraka normally wraps lines longer than 992 bytes, but
#: RFC 5321 §4.5.3.1.6 allows 1,000, including the line ending and excluding a stuffed dot.
CONNECTION = f"""\
[main]
smtputf8=true
[headers]
add_received=true
max_lines=1000
max_received=100
[max]
bytes={MAX_BYTES}
mime_parts=1000
line_length=512
data_line_length=1001
[message]
helo=hello
close=bye
[uuid]
banner_chars=0
deny_chars=0
"""

_STORE_PLUGIN = f"""\
const fs = require('node:fs')
const path = require('node:path')

exports.hook_rcpt = (next, connection, params) => {{
  const user = params[0].user
  if (user === '{NOBODY}') return next(DENY, 'no such user')
  if (user === '{LATER}') return next(DENYSOFT, 'come back')
  next(OK)
}}

exports.hook_queue = (next, connection) => {{
  const name = path.join(process.env.HARAKA, 'kept', connection.transaction.uuid)
  const file = fs.createWriteStream(name + '.new')
  file.once('close', () => {{
    fs.renameSync(name + '.new', name)
    next(OK)
  }})
  connection.transaction.message_stream.pipe(file)
}}
"""


def can_run_haraka() -> bool:
    return PROGRAM.exists() and shutil.which("node") is not None


class Haraka(Peer):
    name = "haraka"

    def __init__(self, directory: Path) -> None:
        self.port = free_port()
        self._directory = directory / self.name
        self._output = self._directory / "output"
        self._process: subprocess.Popen[bytes] | None = None
        for name in ("config", "plugins", "kept"):
            (self._directory / name).mkdir(parents=True)
        key, chain = certificate(self._directory, "mx.example.com")
        key.rename(self._directory / "config" / "tls_key.pem")
        chain.rename(self._directory / "config" / "tls_cert.pem")
        self._configure(
            me="haraka.test\n",
            plugins="tls\nkeep\n",
            **{
                "smtp.ini": f"listen=127.0.0.1:{self.port}\nnodes=0\n",
                "connection.ini": CONNECTION,
                "dhparams.pem": _run(
                    "openssl", "genpkey", "-genparam", "-algorithm", "DH", "-pkeyopt", "group:ffdhe2048"
                ),
            },
        )
        (self._directory / "plugins" / "keep.js").write_text(_STORE_PLUGIN)

    def _configure(self, **files: str) -> None:
        for name, text in files.items():
            (self._directory / "config" / name).write_text(text)

    def start(self) -> None:
        with self._output.open("wb") as output:
            self._process = subprocess.Popen(
                ["node", str(PROGRAM), "-c", str(self._directory)],
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip
        wait_listening(self.port, self._process, self._output.read_text)

    def stop(self) -> None:
        if self._process is not None:
            end(self._process)

    def kept(self) -> list[bytes]:
        return [path.read_bytes() for path in (self._directory / "kept").iterdir() if path.suffix != ".new"]


def _run(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout
