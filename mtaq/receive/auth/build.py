"""Create an authenticator from the ``smtp-auth`` configuration."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Sequence

from mtaq.config.logins import (
    AuthBackendConfig,
    ExecAuthConfig,
    FileAuthConfig,
    HardcodedAuthConfig,
    HttpAuthConfig,
    LdapAuthConfig,
    RadiusAuthConfig,
    SystemAuthConfig,
)
from mtaq.receive.auth.authenticator import CACHE_TTL_S, Authenticator
from mtaq.receive.auth.backend import TIMEOUT_S, Backend
from mtaq.receive.auth.hardcoded import HardcodedBackend
from mtaq.receive.auth.http_basic import HttpBasicBackend
from mtaq.receive.auth.ldap import LdapBackend
from mtaq.receive.auth.pam import PamBackend
from mtaq.receive.auth.program import ProgramBackend
from mtaq.receive.auth.radius import RadiusBackend
from mtaq.receive.auth.users_file import PasswordFileBackend


def build_authenticator(
    configs: Sequence[AuthBackendConfig],
    *,
    clock: Callable[[], float],
    on_unavailable: Callable[[str, str], None],
    scram_secret: bytes,
    timeout_s: float = TIMEOUT_S,
    cache_ttl_s: float = CACHE_TTL_S,
    verify: bool | ssl.SSLContext = True,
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
    backends = [_build_backend(config, scram_secret, verify) for config in configs]
    return Authenticator(
        backends, clock=clock, on_unavailable=on_unavailable, timeout_s=timeout_s, cache_ttl_s=cache_ttl_s
    )


def _build_backend(config: AuthBackendConfig, scram_secret: bytes, verify: bool | ssl.SSLContext) -> Backend:
    match config:
        case HardcodedAuthConfig(passwords):
            return HardcodedBackend(dict(passwords), scram_secret=scram_secret)
        case FileAuthConfig(path):
            return PasswordFileBackend(path)
        case ExecAuthConfig(path):
            return ProgramBackend(path)
        case HttpAuthConfig(url):
            return HttpBasicBackend(url, verify=verify)
        case LdapAuthConfig(host, port, tls, base_dn):
            return LdapBackend(host, port, base_dn, tls=tls and verify)
        case RadiusAuthConfig(identifier, secret, host, port):
            return RadiusBackend(host, port, identifier, secret)
        case SystemAuthConfig(patterns):
            return PamBackend(patterns)
