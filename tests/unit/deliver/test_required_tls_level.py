"""Precedence of TLS levels from the message, a rule, the smarthost and the configuration."""

from __future__ import annotations

from typing import Any

import orjson
import pytest

from mtaq.config import DeliverOptions, Security
from mtaq.deliver.attempt import required_tls_level
from mtaq.deliver.routing.credentials import SmarthostCredentials
from mtaq.deliver.routing.router import Route
from mtaq.model.dns import MxHost
from mtaq.model.outbox import decode_outbox
from mtaq.rules.scopes import Scope
from mtaq.rules.types.tls import TlsLevel, TlsRuleSecurity
from tests.support.delivery import outbox_json
from tests.support.rules import about

pytestmark = pytest.mark.compiled


def required_level(
    level: TlsRuleSecurity | None,
    *,
    at_smarthost: Security | None = None,
    login: SmarthostCredentials | None = None,
    default: Security = "opportunistic",
    **properties: Any,
) -> TlsRuleSecurity:
    """Return the TLS level for a message with *properties*, given a rule with *level*."""
    route = Route("mx.test", (MxHost(0, "mx.test"),), 25, credentials=login, security=at_smarthost)
    message = decode_outbox(orjson.dumps(outbox_json(**properties)))
    entry = None if level is None else TlsLevel(scope=Scope(domain="example.com"), level=level, **about())
    return required_tls_level(message, route, DeliverOptions(delivery_security=default), entry)


@pytest.mark.parametrize("level", ["optional", "opportunistic", "required", "verified", "dane-only"])
def test_tls_rule_overrides_configured_default(level):
    assert required_level(level, default="opportunistic") == required_level(level, default="verified") == level
    assert required_level(None, default="verified") == "verified"


@pytest.mark.parametrize("level", ["optional", "verified", "dane-only"])
def test_message_security_overrides_tls_rule(level):
    assert required_level(level, security="required") == "required"


@pytest.mark.parametrize(
    ("level", "expected"), [("optional", "required"), ("verified", "verified"), ("dane-only", "dane-only")]
)
def test_tls_rule_can_only_raise_smarthost_level(level, expected):
    assert required_level(level, at_smarthost="required") == expected
    assert required_level(level, at_smarthost="required", security="optional") == expected


def test_per_message_smarthost_security_overrides_tls_rule():
    own = {"hostname": "mx.test", "security": "opportunistic"}
    assert required_level("verified", at_smarthost="opportunistic", smarthost=own) == "opportunistic"
    assert required_level("verified", smarthost={"hostname": "mx.test"}) == "verified"


def test_smarthost_login_always_requires_tls():
    """See RFC 4954 §4."""
    login = SmarthostCredentials("ada", "secret")
    assert required_level("optional", login=login) == "required"
    assert required_level("dane-only", login=login) == "dane-only"


@pytest.mark.parametrize(("level", "expected"), [("optional", "verified"), ("dane-only", "dane-only")])
def test_requiretls_needs_at_least_verified_tls(level, expected):
    """See RFC 8689 §4.2.1."""
    assert required_level(level, requiretls=True) == expected


@pytest.mark.parametrize("is_smarthost", [False, True])
def test_named_route_does_not_lower_tls_level_required_by_message(is_smarthost: bool) -> None:
    name = "news" if is_smarthost else ""
    route = Route("a.test", (), 25, is_smarthost=is_smarthost, security="opportunistic", name=name)
    message = decode_outbox(orjson.dumps(outbox_json(security="verified")))
    assert required_tls_level(message, route, DeliverOptions()) == "verified"
