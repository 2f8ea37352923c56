"""Verifies signatures with Debian's OpenDKIM, using a private configuration and the test's DNS server."""

from __future__ import annotations

import asyncio
import re
import subprocess
from pathlib import Path

from tests.support.programs import program_path
from tests.support.waiting import MAX_WAIT_S

OPENDKIM = Path(program_path("opendkim"))

_RESOLVER = """\
server:
  do-not-query-localhost: no
  module-config: "iterator"
forward-zone:
  name: "."
  forward-addr: {host}@{port}
"""
_RESULT = re.compile(r"\bdkim=(\w+)(?:(?!\bdkim=).)*?header\.s=([\w-]+)", re.DOTALL)


async def verdicts(content: bytes, server: tuple[str, int], directory: Path) -> dict[str, str]:
    """Return OpenDKIM's result for each signature in *content*, by selector. *server* is the DNS server."""
    resolver, configuration, message = (
        directory / "unbound.conf",
        directory / "opendkim.conf",
        directory / "message.eml",
    )
    resolver.write_text(_RESOLVER.format(host=server[0], port=server[1]))
    configuration.write_text(
        f"Mode v\nSyslog no\nUserID root\nPidFile {directory}/pid\nResolverConfiguration {resolver}\n"
    )
    message.write_bytes(content)
    program = await asyncio.create_subprocess_exec(
        OPENDKIM, "-x", configuration, "-vvv", "-t", message, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    async with asyncio.timeout(MAX_WAIT_S):
        output, _ = await program.communicate()
    assert program.returncode == 0, output.decode()
    return {selector: result for result, selector in _RESULT.findall(output.decode())}
