"""Senders that only verify addresses (``smtp-probe-senders``)."""

from __future__ import annotations

import pytest

from mtaq.config import load
from mtaq.model.address import Address
from mtaq.receive.probes import is_probe

pytestmark = pytest.mark.compiled


def test_address_verification_probe_is_recognized_by_envelope_sender() -> None:
    given = "--smtp-probe-senders=double-bounce@relay.test; <probe@XN--BCHER-KVA.test>"
    options = load(path="/dev/null", environ={}, overrides=[given]).receive(25)
    assert is_probe(Address("Double-Bounce", "relay.test"), options)
    assert is_probe(Address("probe", "bücher.test"), options)
    assert not is_probe(Address("double-bounce", "other.test"), options)
    assert not is_probe(None, options)


def test_no_sender_is_an_address_verification_probe_by_default() -> None:
    assert not is_probe(
        Address("double-bounce", "relay.test"), load(path="/dev/null", environ={}, overrides=[]).receive(25)
    )
