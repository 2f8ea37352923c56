"""Whose word about encryption counts: the message's, an operator's entry's, the smarthost's or the configuration's."""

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
from mtaq.state.rules.tls import TlsLevel, TlsRuleSecurity
from mtaq.state.scopes import Scope
from tests.support.control import about
from tests.support.delivery import outbox_json


def demanded(
    level: TlsRuleSecurity | None,
    *,
    at_smarthost: Security | None = None,
    login: SmarthostCredentials | None = None,
    default: Security = "opportunistic",
    **properties: Any,
) -> TlsRuleSecurity:
    """What a message with *properties* demands where an entry says *level*."""
    route = Route("mx.test", (MxHost(0, "mx.test"),), 25, credentials=login, security=at_smarthost)
    message = decode_outbox(orjson.dumps(outbox_json(**properties)))
    entry = None if level is None else TlsLevel(scope=Scope(domain="example.com"), level=level, **about())
    return required_tls_level(message, route, DeliverOptions(delivery_security=default), entry)


@pytest.mark.parametrize("level", ["optional", "opportunistic", "required", "verified", "dane-only"])
def test_an_entry_stands_in_the_place_of_the_configuration(level):
    """Whatever that says."""
    assert demanded(level, default="opportunistic") == demanded(level, default="verified") == level
    assert demanded(None, default="verified") == "verified"


@pytest.mark.parametrize("level", ["optional", "verified", "dane-only"])
def test_the_word_of_a_message_goes_before_an_entry(level):
    """In either direction."""
    assert demanded(level, security="required") == "required"


@pytest.mark.parametrize(
    ("level", "expected"), [("optional", "required"), ("verified", "verified"), ("dane-only", "dane-only")]
)
def test_entries_make_the_demand_at_the_smarthost_stronger_only(level, expected):
    """They are about recipients whose hosts are others; and no message undercuts them there."""
    assert demanded(level, at_smarthost="required") == expected
    assert demanded(level, at_smarthost="required", security="optional") == expected


def test_a_message_decides_about_its_own_smarthost():
    """Nobody knows that host but who wrote the message; where he says nothing, entries do."""
    own = {"hostname": "mx.test", "security": "opportunistic"}
    assert demanded("verified", at_smarthost="opportunistic", smarthost=own) == "opportunistic"
    assert demanded("verified", smarthost={"hostname": "mx.test"}) == "verified"


def test_no_password_goes_in_clear():
    """An entry cannot allow it (RFC 4954 §4)."""
    login = SmarthostCredentials("ada", "secret")
    assert demanded("optional", login=login) == "required"
    assert demanded("dane-only", login=login) == "dane-only"


@pytest.mark.parametrize(("level", "expected"), [("optional", "verified"), ("dane-only", "dane-only")])
def test_requiretls_is_verified_at_least(level, expected):
    """An entry cannot take from what the sender was promised (RFC 8689 §4.2.1)."""
    assert demanded(level, requiretls=True) == expected


@pytest.mark.parametrize("is_smarthost", [False, True])
def test_a_named_route_does_not_lower_the_messages_level(is_smarthost: bool) -> None:
    name = "news" if is_smarthost else ""
    route = Route("a.test", (), 25, is_smarthost=is_smarthost, security="opportunistic", name=name)
    message = decode_outbox(orjson.dumps(outbox_json(security="verified")))
    assert required_tls_level(message, route, DeliverOptions()) == "verified"
