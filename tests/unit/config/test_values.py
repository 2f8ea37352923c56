"""Parsers for each type of configuration value."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mtaq.config import values
from mtaq.config.table import OPTIONS
from mtaq.config.values import DeliveryTimeouts


@pytest.mark.parametrize(
    ("parser", "text", "value"),
    [
        (values.parse_boolean, "true", True),
        (values.parse_boolean, "YES", True),
        (values.parse_boolean, "0", False),
        (values.integer(1, 10), "10", 10),
        (values.parse_byte_count, "1", 1),
        (values.parse_byte_count, "2KB", 2048),
        (values.parse_byte_count, "100 mb", 100 * 1024 * 1024),
        (values.parse_byte_count, "1GB", 1024**3),
        (values.parse_whole_seconds, "300", 300),
        (values.parse_whole_seconds, "10m", 600),
        (values.parse_whole_seconds, "2h", 7200),
        (values.parse_whole_seconds, "1d", 86400),
        (values.parse_whole_seconds, "1.5m", 90),
        (values.parse_whole_seconds, "60.0", 60),
        (values.parse_fractional_seconds, "0.5", 0.5),
        (values.parse_seconds_or_zero, "0", 0),
        (values.parse_seconds_or_zero, "60", 60),
        (values.parse_seconds_list, "600, 10m,1h", (600, 600, 3600)),
        (values.choice("strict", "loose"), "Loose", "loose"),
        (values.optional(values.parse_whole_seconds), "", None),
        (values.queue_name, "out box", "out box"),
        (values.validate_server_id, "relay-1", "relay-1"),
        (values.log_targets, "stderr, /var/log/mtaq.log,stderr", ("stderr", "/var/log/mtaq.log")),
        (values.log_targets, "", ()),
        (values.parse_delivery_timeouts, "", DeliveryTimeouts()),
        (values.parse_delivery_timeouts, "connect=5, dot=10m", DeliveryTimeouts(connect=5, dot=600)),
    ],
)
def test_documented_value_forms_are_accepted(parser, text, value):
    assert parser(text) == value


@pytest.mark.parametrize(
    ("parser", "text"),
    [
        (values.parse_boolean, "on"),
        (values.parse_boolean, ""),
        (values.integer(1, 10), "0"),
        (values.integer(1, 10), "11"),
        (values.integer(1, 10), "+5"),
        (values.integer(1, 10), "1_0"),
        (values.integer(1, 10), "٣"),
        (values.parse_byte_count, "0"),
        (values.parse_byte_count, "1.5MB"),
        (values.parse_byte_count, "5TB"),
        (values.parse_byte_count, "-1"),
        (values.parse_whole_seconds, "0"),
        (values.parse_whole_seconds, "0.5"),
        (values.parse_whole_seconds, "-5"),
        (values.parse_whole_seconds, "10 minutes"),
        (values.parse_whole_seconds, "1h30m"),
        (values.parse_whole_seconds, "11111d"),
        (values.parse_whole_seconds, "nan"),
        (values.parse_fractional_seconds, "1e3"),
        (values.parse_seconds_list, ","),
        (values.choice("strict", "loose"), "lax"),
        (values.parse_absolute_path, "run/mtaq"),
        (values.queue_name, ""),
        (values.queue_name, "amq.direct"),
        (values.queue_name, "q" * 256),
        (values.validate_server_id, "relay.example.com"),
        (values.validate_server_id, "x" * 32),
        (values.validate_server_id, ""),
        (values.log_targets, "stdrr"),
        (values.parse_delivery_timeouts, "conect=5"),
        (values.parse_delivery_timeouts, "connect"),
        (values.parse_delivery_timeouts, "connect=0"),
        (values.parse_delivery_timeouts, "connect=5,connect=6"),
    ],
)
def test_invalid_value_error_says_what_is_expected(parser, text):
    with pytest.raises(ValueError, match="expected"):
        parser(text)


@pytest.mark.parametrize("row", OPTIONS.values(), ids=lambda row: row.key)
def test_defaults_and_examples_are_valid_values(row):
    row.parser(row.default_text)
    if row.example:
        row.parser(row.example)


@pytest.mark.slow
@settings(max_examples=200)
@given(text=st.text(max_size=40))
def test_arbitrary_text_parses_or_raises_value_error(text):
    for row in OPTIONS.values():
        with suppress(ValueError):
            hash(row.parser(text))
