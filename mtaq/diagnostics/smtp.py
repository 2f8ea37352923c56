"""Probe our SMTP ports and the smarthost with aiosmtplib, an independent client. No mail is sent."""

from __future__ import annotations

import contextlib
import platform
from collections.abc import AsyncIterator

import aiosmtplib

from mtaq.config import Settings
from mtaq.config.logins import HardcodedAuthConfig
from mtaq.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.net.listeners import bind
from mtaq.net.tls import client_context

_TIMEOUT_S = 10.0
_MAX_REPLY_CHARS = 200


class _ProbeFailed(Exception):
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
    ip = next(iter(settings.listen.smtp_ip), "127.0.0.1")
    find_owner = f"ss -ltnp 'sport = :{port}'"
    try:
        summary = await _probe(
            settings,
            ip,
            port,
            implicit_tls=port in settings.listen.smtp_secure_port,
            security="opportunistic",
            credentials=_find_test_credentials(settings, port),
        )
    except _ProbeFailed as failure:
        cause = failure.__cause__
        if failure.step != "connection":
            return Finding(ERROR, f"port {port}: {failure}", "mtaq config check && mtaq reload")
        try:
            for listener in bind([ip], [port]):
                listener.sock.close()
        except OSError as error:
            if cause is not None and isinstance(cause.__cause__, ConnectionRefusedError):
                return Finding(ERROR, str(error), find_owner)
            # A rejection may only mean that this host is not an allowed client.
            replied = isinstance(cause, aiosmtplib.SMTPResponseException)
            return Finding(WARNING if replied else ERROR, f"port {port}: {failure}", find_owner)
        return Finding(WARNING, f"nothing is listening on port {port}", "mtaq run")
    return Finding(OK, f"port {port}: {summary}")


def _find_test_credentials(settings: Settings, port: int) -> tuple[str, str] | None:
    """Return a ``hardcoded://`` user and password. Other authentication backends do not reveal passwords."""
    backends = settings.receive(port).smtp_auth
    return next((backend.passwords[0] for backend in backends if isinstance(backend, HardcodedAuthConfig)), None)


async def check_smarthost(settings: Settings, host: str) -> Finding:
    """Connect and authenticate to the smarthost with the TLS requirements that delivery uses."""
    options = settings.deliver
    port, security = options.smarthost_port, options.smarthost_security or options.delivery_security
    credentials = None
    if options.smarthost_username is not None and options.smarthost_password is not None:
        credentials = options.smarthost_username, options.smarthost_password
        security = "verified" if security == "verified" else "required"
    try:
        summary = await _probe(
            settings,
            host,
            port,
            implicit_tls=port in options.delivery_secure_port,
            security=security,
            credentials=credentials,
        )
    except _ProbeFailed as failure:
        text = f"smarthost {host}, port {port}: {failure}"
        if failure.step == "AUTH":
            return Finding(ERROR, text, "check smarthost-username and smarthost-password")
        if failure.step == "STARTTLS" and security == "opportunistic":
            return Finding(WARNING, f"{text}; mail will be sent unencrypted")
        return Finding(ERROR, text, "check smarthost, smarthost-port and smarthost-security")
    return Finding(OK, f"smarthost {host}, port {port}: {summary}")


async def _probe(
    settings: Settings, host: str, port: int, *, implicit_tls: bool, security: str, credentials: tuple[str, str] | None
) -> str:
    """Run EHLO, STARTTLS and AUTH as applicable, and summarise the session. Credentials are only sent over TLS.

    Raises:
        _ProbeFailed: One of the steps failed.
    """
    client = aiosmtplib.SMTP(
        hostname=host,
        port=port,
        local_hostname=settings.reception.smtp_hostname or platform.node(),
        use_tls=implicit_tls,
        start_tls=False,
        tls_context=client_context(verified=security == "verified"),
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
        offered = client.supports_extension("starttls")
        if not implicit_tls and security != "optional" and (offered or security != "opportunistic"):
            steps.append("STARTTLS")
            await client.starttls()
            await client.ehlo()
        if credentials is not None and (implicit_tls or "STARTTLS" in steps):
            steps.append("AUTH")
            await _authenticate(client, *credentials)
    except aiosmtplib.SMTPResponseException as error:
        if steps[-1] == "AUTH":  # the reply text could echo the password
            raise _ProbeFailed("AUTH", f"the server replied {error.code}") from error
        raise _ProbeFailed(steps[-1], f"{error.code} {error.message}" if error.code > 0 else error.message) from error
    except (aiosmtplib.SMTPException, OSError, ValueError) as error:
        raise _ProbeFailed(steps[-1], str(error) or "connection closed") from error
    finally:
        with contextlib.closing(client), contextlib.suppress(aiosmtplib.SMTPException, OSError):
            await client.quit(timeout=1)
    return f"{', '.join(steps[1:])} succeeded ({greeting.code} {greeting.message[:_MAX_REPLY_CHARS]})"


async def _authenticate(client: aiosmtplib.SMTP, username: str, password: str) -> None:
    """Make one attempt. ``SMTP.login`` would try every mechanism, which can lock the account."""
    if "plain" in client.server_auth_methods:
        await client.auth_plain(username, password)
    elif "login" in client.server_auth_methods:
        await client.auth_login(username, password)
    else:
        raise _ProbeFailed("AUTH", "the server offers neither PLAIN nor LOGIN")
