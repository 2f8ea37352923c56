"""Fetching MTA-STS policies from an HTTPS server."""

from __future__ import annotations

import pytest
import trustme

from mtaq.deliver.tls.mta_sts_fetch import PolicyUnavailable
from tests.support.policy_server import OK, PolicyServer, policy

POLICY = policy("enforce", "mx.a.test")


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    """The CA that issues the policy host's certificate."""
    return trustme.CA()


async def test_mta_sts_policy_is_fetched_from_well_known_url_on_policy_host(authority):
    """The host name from RFC 8461 §3.3 is used for SNI, the Host header and certificate validation."""
    async with PolicyServer(authority, "mta-sts.a.test") as server:
        server.serve(POLICY)
        assert await server.fetcher()("a.test") == POLICY.encode()
        assert server.requests == [("GET /.well-known/mta-sts.txt HTTP/1.1", f"mta-sts.a.test:{server.port}")]
        assert server.names == ["mta-sts.a.test"]


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 404 Not Found\r\nContent-Type: text/plain\r\n\r\n" + POLICY.encode(),
        b"HTTP/1.1 302 Found\r\nLocation: https://elsewhere.test/\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n" + POLICY.encode(),
        b"HTTP/1.1 200 OK\r\n\r\n" + POLICY.encode(),
        OK + b"x" * 70_000,
        b"nonsense\r\n\r\n",
        None,
    ],
)
async def test_invalid_http_response_is_mta_sts_policy_fetch_error(authority, response):
    """This covers redirects, error statuses, other content types, oversized bodies and no response."""
    async with PolicyServer(authority, "mta-sts.a.test", response=response) as server:
        with pytest.raises(PolicyUnavailable) as failure:
            await server.fetcher()("a.test")
        assert failure.value.result_type == "sts-policy-fetch-error"
        assert len(server.requests) == 1


async def test_mta_sts_policy_host_needs_trusted_certificate_for_its_name(authority):
    async with (
        PolicyServer(authority, "a.test") as wrong_name,
        PolicyServer(trustme.CA(), "mta-sts.a.test") as untrusted,
    ):
        first_fetcher = wrong_name.fetcher()
        for fetcher in (first_fetcher, PolicyServer(authority, "x").fetcher()):
            fetcher._port = wrong_name.port if fetcher is first_fetcher else untrusted.port
            with pytest.raises(PolicyUnavailable) as failure:
                await fetcher("a.test")
            assert failure.value.result_type == "sts-webpki-invalid"
        assert (wrong_name.requests, untrusted.requests) == ([], [])


async def test_mta_sts_fetch_skips_disallowed_and_unreachable_ips(authority):
    """A domain's owner must not be able to make mtaq connect to internal addresses."""
    async with PolicyServer(authority, "mta-sts.a.test") as server:
        server.serve(POLICY)
        with pytest.raises(PolicyUnavailable, match="allowed IP address"):
            await server.fetcher(allows=False)("a.test")
        assert server.names == []
        assert await server.fetcher(addresses=["127.0.0.99", "127.0.0.1"])("a.test") == POLICY.encode()
