"""Parsing of configuration values for ports, hosts, networks and URLs."""

from __future__ import annotations

import pytest

from mtaq.config import addresses
from mtaq.config.addresses import HostPort


@pytest.mark.parametrize(
    ("parser", "text", "value"),
    [
        (addresses.parse_ports, "25,2525,1024-1026", (25, 2525, 1024, 1025, 1026)),
        (addresses.parse_ports, "25, 25", (25,)),
        (addresses.parse_ports, "", ()),
        (addresses.parse_ip_addresses, "192.0.2.1; 2001:DB8:0::1 ;", ("192.0.2.1", "2001:db8::1")),
        (addresses.parse_ip_addresses, "::ffff:192.0.2.1", ("192.0.2.1",)),
        (addresses.parse_ip_addresses, "[::1]", ("::1",)),
        (addresses.parse_host_or_ip, "Relay.Example.COM.", "relay.example.com"),
        (addresses.parse_host_or_ip, "[2001:db8::1]", "2001:db8::1"),
        (addresses.parse_host_or_ip, "rabbit_1", "rabbit_1"),
        (addresses.parse_sink_host, "0.0.0.0", None),
        (addresses.parse_sink_host, "sink", "sink"),
        (addresses.parse_smtp_name, "Mail.Example.com", "mail.example.com"),
        (addresses.parse_smtp_name, "[192.0.2.1]", "[192.0.2.1]"),
        (addresses.parse_smtp_name, "[ipv6:2001:DB8::1]", "[IPv6:2001:db8::1]"),
        (addresses.parse_nameservers, "192.0.2.53", (HostPort("192.0.2.53", 53),)),
        (
            addresses.parse_nameservers,
            "127.0.0.1:5353, [2001:db8::53]:54, 2001:db8::54",
            (HostPort("127.0.0.1", 5353), HostPort("2001:db8::53", 54), HostPort("2001:db8::54", 53)),
        ),
        (addresses.listen_address, "9100", HostPort("127.0.0.1", 9100)),
        (addresses.listen_address, "0.0.0.0:9100", HostPort("0.0.0.0", 9100)),
        (addresses.listen_address, "[::]:9100", HostPort("::", 9100)),
        (addresses.parse_metrics_address, "*:9100", HostPort("*", 9100)),
        (addresses.parse_metrics_address, "9100", HostPort("127.0.0.1", 9100)),
        (addresses.parse_console_ip, "*", "*"),
        (addresses.parse_broker_addresses, "embedded:///var/lib/mtaq/queue", ("embedded:///var/lib/mtaq/queue",)),
        (
            addresses.parse_broker_addresses,
            "amqps://a:b%2Cc@one:5673/mail?cafile=/ca.pem, amqps://a:b%2Cc@two/mail?cafile=/ca.pem",
            ("amqps://a:b%2Cc@one:5673/mail?cafile=/ca.pem", "amqps://a:b%2Cc@two/mail?cafile=/ca.pem"),
        ),
    ],
)
def test_documented_address_forms_are_accepted(parser, text, value):
    assert parser(text) == value


@pytest.mark.parametrize(
    ("parser", "text"),
    [
        (addresses.parse_ports, "0"),
        (addresses.parse_ports, "65536"),
        (addresses.parse_ports, "30-20"),
        (addresses.parse_ports, "25;26"),
        (addresses.parse_ports, "smtp"),
        (addresses.parse_ip_addresses, "localhost"),
        (addresses.parse_ip_addresses, "192.0.2.1,192.0.2.2"),
        (addresses.parse_ranges, "192.0.2.0/33"),
        (addresses.parse_ranges, "10.0.0.0/8,11.0.0.0/8"),
        (addresses.parse_ranges, "nobody"),
        (addresses.parse_mappable_ranges, "loopback"),
        (addresses.parse_host_or_ip, "two words"),
        (addresses.parse_host_or_ip, "192.0.2.300"),
        (addresses.parse_host_or_ip, "-x.example"),
        (addresses.parse_smtp_name, "192.0.2.1"),
        (addresses.parse_smtp_name, "[2001:db8::1]"),
        (addresses.parse_smtp_name, "[IPv6:192.0.2.1]"),
        (addresses.parse_smtp_name, "mail example"),
        (addresses.parse_nameservers, "dns.example.com"),
        (addresses.parse_nameservers, "192.0.2.1:0"),
        (addresses.listen_address, "9100:127.0.0.1"),
        (addresses.listen_address, ":9100"),
    ],
)
def test_invalid_address_error_says_what_is_expected(parser, text):
    with pytest.raises(ValueError, match="expected"):
        parser(text)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "amqp://u:hunter2@",
        "ampq://u:hunter2@host/",
        "amqp://u:hunter2@host:0/",
        "amqp://u:hunter2@host:99999/",
        "amqp://u:hunter2@host:port/",
        "amqp://u:hunter2#x@host/",
        "amqp://u:hunter2?x@host/",
        "amqp://u:hunter2,x@host/",
        "amqp://u:hunter2@[::1/",
        "amqp://u@host/?password=hunter2",
        "amqp://u@host/hunter2/x",
        "amqp://u:hunter2@one/,amqp://u:other@two/",
        "amqp://u:hunter2@one/,amqps://u:hunter2@two/",
        "amqp://u:hunter2@one/a,amqp://u:hunter2@two/b",
        "embedded://relative/hunter2",
        "embedded:/hunter2",
        "embedded:hunter2",
        "embedded:///",
        "embedded:///hunter2?x=1",
        "embedded:///hunter2,amqp://host/",
    ],
)
def test_invalid_broker_address_error_does_not_leak_password(text):
    with pytest.raises(ValueError, match="expected") as caught:
        addresses.parse_broker_addresses(text)
    assert "hunter2" not in str(caught.value)


def test_network_with_host_bits_is_rejected_with_suggestion():
    with pytest.raises(ValueError, match=r"192\.0\.2\.0/24"):
        addresses.parse_ranges("192.0.2.7/24")


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("amqp://mtaq:hunter2@host/vhost", "amqp://mtaq:***@host/vhost"),
        ("amqp://mtaq@host/", "amqp://mtaq@host/"),
        ("amqps://host", "amqps://host"),
        ("amqp://a:hunter2@one,amqp://a:hunter2@two", "amqp://a:***@one,amqp://a:***@two"),
        ("amqp://a:hun@ter2@one", "amqp://a:***@one"),
        ("hunter2", "***"),
    ],
)
def test_passwords_in_urls_are_masked(text, masked):
    assert addresses.mask_urls(text) == masked
