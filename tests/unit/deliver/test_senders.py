"""Deciding whether an envelope sender is credible enough to get a bounce."""

from __future__ import annotations

import os
from typing import Any

import pytest

from mtaq.config import load
from mtaq.deliver.senders import is_sender_credible

pytestmark = pytest.mark.compiled

CONNECTION = {"remote-ip": "192.0.2.7", "local-port": 25}


@pytest.mark.parametrize(
    ("properties", "expected"),
    [
        ({}, True),
        ({"spool": {"user": "www"}}, True),
        ({"connection": {**CONNECTION, "remote-ip": "10.1.2.3"}}, True),
        ({"connection": {**CONNECTION, "remote-ip": "10.1.2.3", "local-port": 2525}}, False),
        ({"connection": CONNECTION}, False),
        ({"connection": {**CONNECTION, "user": "ann"}}, True),
        ({"connection": CONNECTION, "checks": [{"dkim": "none"}, {"spf": "pass"}]}, True),
        ({"connection": CONNECTION, "checks": [{"spf": "softfail"}]}, False),
        ({"connection": {"remote-ip": 7, "local-port": []}, "checks": {"spf": "pass"}}, False),
        ({"connection": {**CONNECTION, "trusted": True}}, True),
        ({"connection": {**CONNECTION, "trusted": "false"}}, False),
        ({"connection": {**CONNECTION, "remote-ip": "10.1.2.3", "trusted": False}}, False),
        ({"connection": {**CONNECTION, "trusted": False}, "checks": [{"spf": "pass"}]}, True),
        ({"connection": 7}, True),
    ],
)
def test_sender_may_get_a_bounce_only_if_client_is_trusted_or_spf_passes(properties: dict[str, Any], expected: bool):
    overrides = ["--smtp-port=25,2525", "--smtp-range=10.0.0.0/8", "--smtp-range@2525=0.0.0.0/0;::/0"]
    settings = load(path=os.devnull, environ={}, overrides=overrides)
    assert is_sender_credible(properties, settings) is expected
