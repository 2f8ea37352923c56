"""Start and stop the sink's servers, choosing the fast or the scripted connection class for each address."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterable
from dataclasses import replace
from functools import partial

from mtaq.cli.sink.addresses import SinkAddress
from mtaq.cli.sink.certificates import SinkAuthority, build_tls_context
from mtaq.cli.sink.connection import SinkConnection
from mtaq.cli.sink.faults import FaultInjector
from mtaq.cli.sink.host import SinkHost
from mtaq.cli.sink.profile import Profile, resolve_profile
from mtaq.cli.sink.record import SinkRecorder
from mtaq.cli.sink.script import Script
from mtaq.cli.sink.scripted import ScriptedConnection


class SinkBuilder:
    """Builds the ``SinkHost`` for each address.

    Args:
        profile: The default settings, which the script can override.
    """

    def __init__(
        self, record: SinkRecorder, script: Script, profile: Profile, *, percent: float = 100.0, seed: int | None = None
    ) -> None:
        self.authority = SinkAuthority()
        self._recorder = record
        self._script = script
        self._profile = profile
        # All addresses share the fault counters.
        self._faults = FaultInjector(script.rules, percent, seed)

    def build(self, address: SinkAddress, *, implicit_tls: bool = False) -> SinkHost:
        """Build the simulated server for one listening address.

        Raises:
            ConfigError: Its certificate cannot be loaded.
        """
        profile = resolve_profile(address, self._profile, self._script.settings)
        if profile.certificate is None and (implicit_tls or self._faults.has_rules_for("starttls", "handshake")):
            profile = replace(profile, certificate="self-signed")
        context = build_tls_context(profile, self.authority)
        return SinkHost(self._recorder, profile, self._faults, context, implicit_tls=implicit_tls)


async def start(sink: SinkHost, sock: socket.socket) -> asyncio.Server:
    """Start accepting connections for a simulated server on its listening socket."""
    loop = asyncio.get_running_loop()
    if sink.is_plain:
        return await loop.create_server(lambda: SinkConnection(sink), sock=sock, backlog=1024)
    return await asyncio.start_server(partial(_run_session, sink), sock=sock, backlog=1024)


async def _run_session(sink: SinkHost, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(asyncio.CancelledError):  # cancelled by stop()
        await ScriptedConnection(sink, reader, writer).run()


async def stop(servers: Iterable[asyncio.Server], sinks: Iterable[SinkHost]) -> None:
    """Stop accepting connections, and close the open ones with a 421 reply."""
    for server in servers:
        server.close()
    for sink in sinks:
        for shut_down in list(sink.connections):
            shut_down()
    await asyncio.sleep(0)  # let the loop send the final replies
