"""Probe our SMTP ports and the smarthost with aiosmtplib, an independent client. No mail is sent."""

from __future__ import annotations

import contextlib
import platform
from collections.abc import AsyncIterator
from pathlib import Path

import aiosmtplib

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.config import Settings
from mtaq.config.logins import HardcodedAuthConfig
from mtaq.deliver.routing.credentials import SmarthostCredentials
from mtaq.deliver.tls.contexts import smtp_client_context
from mtaq.net.listeners import bind
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.client_commands import PeerExtensions, build_auth_commands
from mtaq.runtime.ipc.run_directory import find_supervisors

_TIMEOUT_S = 10.0
_MAX_REPLY_CHARS = 200


class ProbeFailed(Exception):
    """An SMTP probe failed at ``step``. The cause is the underlying error."""

    def __init__(self, step: str, reason: str) -> None:
        super().__init__(f"{step} failed: {reason[:_MAX_REPLY_CHARS]}")
        self.step = step


async def check_ports(settings: Settings) -> AsyncIterator[Finding]:
    """Check that each SMTP port completes a handshake, or is free to be bound."""
    ports = (*settings.listen.smtp_port, *settings.listen.smtp_secure_port)
    for port in ports:  # one at a time, to stay below per-client connection limits
        if settings.receive(port).smtp_enabled:
            yield await _check_port(settings, port)


async def _check_port(settings: Settings, port: int) -> Finding:
    ip = next(iter(settings.receive(port).smtp_ip), "127.0.0.1")
    port_owner_command = f"ss -ltnp 'sport = :{port}'"
    try:
        summary = await probe_smtp(
            settings,
            ip,
            port,
            implicit_tls=port in settings.listen.smtp_secure_port,
            security="opportunistic",
            credentials=_find_test_credentials(settings, port),
        )
    except ProbeFailed as failure:
        cause = failure.__cause__
        if failure.step != "connection":
            return Finding(ERROR, f"port {port}: {failure}", "mtaq config check && mtaq reload")
        if isinstance(cause, aiosmtplib.SMTPResponseException) and codes.UNAVAILABLE.lines[0] in cause.message:
            return Finding(WARNING, f"port {port} defers mail until the broker is available", "mtaq status")
        try:
            for listener in bind([ip], [port]):
                listener.sock.close()
        except OSError as error:
            if cause is not None and isinstance(cause.__cause__, ConnectionRefusedError):
                return Finding(ERROR, str(error), port_owner_command)
            # A rejection may only mean that this host is not an allowed client.
            has_replied = isinstance(cause, aiosmtplib.SMTPResponseException)
            return Finding(WARNING if has_replied else ERROR, f"port {port}: {failure}", port_owner_command)
        return Finding(WARNING, f"nothing is listening on port {port}", _suggest_start(settings))
    return Finding(OK, f"port {port}: {summary}")


def _suggest_start(settings: Settings) -> str:
    with contextlib.suppress(PermissionError):
        if any(each.command in ("run", "receive") for each in find_supervisors(Path(settings.process.run_directory))):
            return "fix any broker error, or restart mtaq's service or container: ports are opened only at startup"
    return "mtaq run"


def _find_test_credentials(settings: Settings, port: int) -> SmarthostCredentials | None:
    """Return a ``hardcoded://`` user and password. Other authentication backends do not reveal passwords."""
    backends = settings.receive(port).smtp_auth
    logins = (backend.passwords[0] for backend in backends if isinstance(backend, HardcodedAuthConfig))
    return next((SmarthostCredentials(*user_and_password) for user_and_password in logins), None)


async def probe_smtp(
    settings: Settings,
    host: str,
    port: int,
    *,
    implicit_tls: bool,
    security: str,
    credentials: SmarthostCredentials | None,
    allow_plaintext_auth: bool = False,
) -> str:
    """Run EHLO, STARTTLS and AUTH as applicable, and summarise the session.

    Raises:
        ProbeFailed: One of the steps failed.
    """
    client = aiosmtplib.SMTP(
        hostname=host,
        port=port,
        local_hostname=settings.reception.smtp_hostname or platform.node(),
        use_tls=implicit_tls,
        start_tls=False,
        tls_context=smtp_client_context(verified=security == "verified"),
        timeout=_TIMEOUT_S,
    )
    steps = ["connection"]
    try:
        greeting = await client.connect()
        steps.append("EHLO")
        try:
            await client.ehlo()
        except aiosmtplib.SMTPHeloError:
            steps[-1] = "HELO"
            await client.helo()
        offers_starttls = client.supports_extension("starttls")
        if not implicit_tls and security != "optional" and (offers_starttls or security != "opportunistic"):
            steps.append("STARTTLS")
            await client.starttls()
            await client.ehlo()
        if credentials is not None and (implicit_tls or "STARTTLS" in steps or allow_plaintext_auth):
            steps.append("AUTH")
            await _authenticate(client, credentials)
    except aiosmtplib.SMTPResponseException as error:
        if steps[-1] == "AUTH" and credentials is not None and credentials.is_leaked_in(error.message):
            raise ProbeFailed("AUTH", f"the server replied {error.code}") from error
        raise ProbeFailed(steps[-1], f"{error.code} {error.message}" if error.code > 0 else error.message) from error
    except (aiosmtplib.SMTPException, OSError, ValueError) as error:
        raise ProbeFailed(steps[-1], str(error) or "connection closed") from error
    finally:
        with contextlib.closing(client), contextlib.suppress(aiosmtplib.SMTPException, OSError):
            await client.quit(timeout=1)
    return f"{', '.join(steps[1:])} succeeded ({greeting.code} {greeting.message[:_MAX_REPLY_CHARS]})"


async def _authenticate(client: aiosmtplib.SMTP, credentials: SmarthostCredentials) -> None:
    """Authenticate with a single attempt, since ``SMTP.login`` tries every mechanism and can lock the account."""
    peer = PeerExtensions(auth=frozenset(map(str.upper, client.server_auth_methods)))
    commands = build_auth_commands(credentials.user, credentials.password, peer, credentials.is_token)
    if commands is None:
        raise ProbeFailed(
            "AUTH", f"the server does not offer {'XOAUTH2' if credentials.is_token else 'PLAIN or LOGIN'}"
        )
    for line in commands.lines:
        response = await client.execute_command(line.rstrip())
        if response.code != aiosmtplib.SMTPStatus.auth_continue:
            break
    if response.code != aiosmtplib.SMTPStatus.auth_successful:
        raise aiosmtplib.SMTPAuthenticationError(response.code, response.message)
