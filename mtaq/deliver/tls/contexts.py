"""TLS contexts for outbound SMTP."""

from __future__ import annotations

import ssl

from mtaq.net.tls import client_context

#: ``ssl`` names this OpenSSL option only from Python 3.12.
_OP_LEGACY_SERVER_CONNECT = 0x4


def smtp_client_context(*, verified: bool) -> ssl.SSLContext:
    """Create a context that can negotiate TLS 1.2 with older mail servers. Loading the CAs is slow, so reuse it.

    The defaults are relaxed because Python's cipher list lacks the RSA key exchange and SHA-1 MAC suites, and OpenSSL 3
    rejects servers without RFC 5746. Renegotiation stays disabled, and modern suites stay preferred.
    """
    context = client_context(verified=verified)
    context.options |= _OP_LEGACY_SERVER_CONNECT
    if verified:
        context.set_ciphers("DEFAULT:@SECLEVEL=2")
    return context
