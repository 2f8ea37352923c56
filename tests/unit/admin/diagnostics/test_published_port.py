"""The warning about an SMTP port that Docker publishes on IPv6."""

import socket

import pytest

from mtaq.admin.diagnostics.docker import RELAY_KEYS, check_published_port
from mtaq.config.loading import load_keys
from tests.support import compose
from tests.support.instance import ROOT


@pytest.fixture
def warns(tmp_path):
    """Run the check as a container of the supplied setup whose gateway is 172.18.0.1."""
    (tmp_path / "route").write_text(
        "Iface\tDestination\tGateway\tFlags\n"
        f"eth0\t{socket.htonl(0xAC120000):08X}\t00000000\t0001\neth0\t00000000\t{socket.htonl(0xAC120001):08X}\t0003\n"
    )

    def check(published, *overrides, overlays=(), service="receive"):
        files = [ROOT / "docker-compose.yml", *(ROOT / f"docker/compose.{name}.yml" for name in overlays)]
        environ = compose.load(*files, SMTP_PUBLISH=published)["services"][service]["environment"]
        settings = load_keys(RELAY_KEYS, path=str(ROOT / "docker/mtaq.conf"), environ={}, overrides=overrides)
        return check_published_port(settings, environ, tmp_path) is not None

    return check


@pytest.mark.parametrize("published", ["25", ":25", "25-26", "[::]:25", ":::25", "[2001:db8::1]:25"])
def test_port_published_on_ipv6_is_reported(warns, published):
    assert warns(published)


@pytest.mark.parametrize("published", ["", "0.0.0.0:25", "192.0.2.10:25", "127.0.0.1:25", "[::1]:25", "::1:25"])
def test_port_published_on_ipv4_or_loopback_is_not_reported(warns, published):
    assert not warns(published)


@pytest.mark.parametrize(
    ("options", "is_open"),
    [
        ("--smtp-range=172.18.0.1", True),
        ("--smtp-range=172.17.0.0/16;172.18.0.2;192.168.0.0/16", False),
        ("--smtp-range@2525=192.0.2.0/24", False),
        ("--smtp-range=192.0.2.0/24 --smtp-proxy=172.18.0.1", True),
        ("--smtp-relay=none", False),
        ("--smtp-auth=hardcoded://ada:secret", False),
        ("--smtp-auth=hardcoded://ada:secret --smtp-relay=range", True),
        ("--smtp-auth=hardcoded://ada:secret --smtp-relay=range --smtp-auth-required", False),
        ("--smtp-port=2525,2587 --smtp-auth@2587=hardcoded://ada:secret", True),
        ("--smtp-tls-client-ca=/etc/mtaq/ca.pem", False),
        ("--smtp-enabled=false", False),
        ("--smtp-port=2587", False),
        ("--smtp-port=2587 --smtp-secure-port=2525", True),
    ],
)
def test_port_is_reported_only_if_gateway_may_relay_without_authentication(warns, options, is_open):
    assert warns("25", *options.split()) == is_open


@pytest.mark.parametrize("service", ["setup", "receive", "deliver", "consumer", "console"])
def test_cluster_is_reported_but_host_networking_is_not(warns, service):
    assert warns("25", overlays=["cluster"], service=service)
    assert not warns("25", overlays=["host"], service=service)


def test_network_with_ipv6_is_judged_by_its_ipv6_gateway(warns, tmp_path):
    route = f"{0:032} 00 {0:032} 00 {{}} 00000400 00000001 00000000 00000003 eth0\n"
    (tmp_path / "ipv6_route").write_text(route.format("0" * 32))
    assert warns("25")
    (tmp_path / "ipv6_route").write_text(route.format(f"fd{1:030}"))
    assert not warns("25")
    assert warns("25", "--smtp-range=fd00::/64")
