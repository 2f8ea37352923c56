"""Fetch MTA-STS policies over HTTPS (RFC 8461 §3.3).

The domain owner controls the destination. To prevent SSRF, addresses are resolved and checked here and redirects are
not followed.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Sequence

from mtaq.deliver.tls.mta_sts import MAX_POLICY_BYTES
from mtaq.deliver.tls.session import ResultType
from mtaq.model.errors import ResolverError, describe_error
from mtaq.net.http import HttpResponse, request

#: Timeout per IP address; the caller sets the overall timeout.
TIMEOUT_S = 20.0
#: Maximum IP addresses tried per policy host.
MAX_ADDRESSES = 3


class PolicyUnavailable(Exception):
    """An MTA-STS policy could not be fetched; ``result_type`` is the TLS-RPT result type."""

    def __init__(self, result_type: ResultType, reason: str) -> None:
        super().__init__(reason)
        self.result_type = result_type


class PolicyFetcher:
    """Fetches MTA-STS policies.

    Args:
        resolve: Returns the IP addresses of a hostname.
        is_allowed: Returns whether connecting to an IP address is allowed.
        context: Verifies the server against the system CAs.
        port: Always 443 except in tests.
    """

    def __init__(
        self,
        *,
        resolve: Callable[[str], Awaitable[Sequence[str]]],
        is_allowed: Callable[[str], bool],
        context: ssl.SSLContext,
        port: int = 443,
    ) -> None:
        self._resolve = resolve
        self._is_allowed = is_allowed
        self._context = context
        self._port = port

    async def __call__(self, domain: str) -> bytes:
        """Download the policy of *domain*.

        Raises:
            PolicyUnavailable: The request or certificate verification failed.
        """
        host = f"mta-sts.{domain}"
        failure = _make_fetch_error(f"{host} does not resolve to an allowed IP address")
        for address in await self._resolve_allowed_addresses(host):
            try:
                response = await self._get(host, address)
            except ssl.SSLCertVerificationError as error:
                failure = PolicyUnavailable("sts-webpki-invalid", f"{host}: {error.verify_message or error}")
            except (OSError, ValueError) as error:
                failure = _make_fetch_error(f"{host}: {describe_error(error)}")
            else:
                return _extract_policy_body(host, response)
        raise failure

    async def _resolve_allowed_addresses(self, host: str) -> list[str]:
        try:
            addresses = await self._resolve(host)
        except ResolverError as error:
            raise _make_fetch_error(str(error)) from error
        return [address for address in addresses if self._is_allowed(address)][:MAX_ADDRESSES]

    async def _get(self, host: str, address: str) -> HttpResponse:
        port_suffix = "" if self._port == 443 else f":{self._port}"
        return await request(
            "GET",
            f"https://{host}{port_suffix}/.well-known/mta-sts.txt",
            timeout_s=TIMEOUT_S,
            max_response_bytes=MAX_POLICY_BYTES,
            verify=self._context,
            address=address,
        )


def _extract_policy_body(host: str, response: HttpResponse) -> bytes:
    if response.status != 200:
        raise _make_fetch_error(f"{host} returned HTTP {response.status}")
    media_type = response.headers.get("content-type", "").partition(";")[0].strip().lower()
    if media_type != "text/plain":
        # RFC 8461 §3.3: prevents user-generated content from being mistaken for a policy.
        raise _make_fetch_error(f"{host} did not serve the policy as text/plain")
    return response.body


def _make_fetch_error(reason: str) -> PolicyUnavailable:
    return PolicyUnavailable("sts-policy-fetch-error", reason)
