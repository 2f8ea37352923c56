"""Create an authenticator from the ``smtp-auth`` configuration."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Sequence

from mtaq.config.logins import (
    FileLogin,
    HardcodedLogin,
    HttpLogin,
    LdapLogin,
    Login,
    ProgramLogin,
    RadiusLogin,
    SystemLogin,
)
from mtaq.smtpauth.authenticator import REMEMBER_S, Authenticator
from mtaq.smtpauth.backend import TIMEOUT_S, Backend
from mtaq.smtpauth.hardcoded import Hardcoded
from mtaq.smtpauth.http_basic import HttpBasic
from mtaq.smtpauth.ldap import LdapBind
from mtaq.smtpauth.pam import SystemUsers
from mtaq.smtpauth.program import LoginProgram
from mtaq.smtpauth.radius import Radius
from mtaq.smtpauth.users_file import UsersFile


def authenticator_for(
    logins: Sequence[Login],
    *,
    clock: Callable[[], float],
    on_unavailable: Callable[[str, str], None],
    scram_secret: bytes,
    timeout_s: float = TIMEOUT_S,
    remember_s: float = REMEMBER_S,
    trust: bool | ssl.SSLContext = True,
) -> Authenticator:
    """Create a port's authenticator. Files and servers are not accessed until the first login.

    Args:
        configs: The port's ``smtp-auth`` backends.
        clock: A monotonic clock, in seconds.
        on_unavailable: Called with the backend name and reason whenever a backend fails.
        scram_secret: The sessions' seed for SCRAM salts, so that known and unknown users look alike.
        timeout_s: The timeout for each backend.
        cache_ttl_s: How long a successful login is cached.
        verify: The TLS context for HTTPS and LDAPS; ``True`` uses the system CAs.
    """
    backends = [_backend(login, scram_secret, trust) for login in logins]
    return Authenticator(
        backends, clock=clock, on_unavailable=on_unavailable, timeout_s=timeout_s, remember_s=remember_s
    )


def _backend(login: Login, scram_secret: bytes, trust: bool | ssl.SSLContext) -> Backend:
    match login:
        case HardcodedLogin(passwords):
            return Hardcoded(dict(passwords), scram_secret=scram_secret)
        case FileLogin(path):
            return UsersFile(path)
        case ProgramLogin(path):
            return LoginProgram(path)
        case HttpLogin(url):
            return HttpBasic(url, trust=trust)
        case LdapLogin(host, port, tls, base_dn):
            return LdapBind(host, port, base_dn, tls=tls and trust)
        case RadiusLogin(identifier, secret, host, port):
            return Radius(host, port, identifier, secret)
        case SystemLogin(patterns):
            return SystemUsers(patterns)
