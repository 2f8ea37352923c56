"""Port policy: who may connect and relay, the advertised size and the host name."""

from __future__ import annotations

import pytest

from mtaq.model.queue_message import BrokerState
from mtaq.receive.policy import advertised_size
from tests.unit.receive.fakes import policy

pytestmark = pytest.mark.compiled


def test_smtp_clients_are_rejected_when_no_access_is_configured() -> None:
    refusal = policy().check_connection("127.0.0.1", BrokerState.UP)
    assert refusal is not None
    assert (refusal.code, refusal.status) == (554, "5.7.1")


def test_client_outside_smtp_range_gets_554_even_while_broker_is_unavailable() -> None:
    refusal = policy(smtp_range="10.0.0.0/8").check_connection("192.0.2.1", BrokerState.DOWN)
    assert refusal is not None
    assert refusal.code == 554


@pytest.mark.parametrize("state", [BrokerState.DOWN, BrokerState.BLOCKED])
def test_new_connections_get_421_while_broker_is_unavailable(state: BrokerState) -> None:
    refusal = policy(smtp_range="10.0.0.0/8").check_connection("10.1.2.3", state)
    assert refusal is not None
    assert (refusal.code, refusal.status) == (421, "4.3.2")


def test_relay_none_rejects_non_local_recipients() -> None:
    refusal = policy(smtp_relay="none").check_relay(is_local=False, authenticated=True)
    assert refusal is not None
    assert (refusal.code, refusal.status) == (550, "5.7.1")
    assert policy().check_relay(is_local=False, authenticated=False) is None


def test_smtp_range_can_be_set_per_port() -> None:
    options = {"smtp_port": "25,587", "smtp_range@587": "10.0.0.0/8"}
    assert policy(587, **options).check_connection("10.0.0.1", BrokerState.UP) is None
    assert policy(25, **options).check_connection("10.0.0.1", BrokerState.UP) is not None


@pytest.mark.parametrize(
    ("maxsize", "broker", "announced"), [(100, None, 100), (10**9, 16 * 2**20, (16 * 2**20 - 16 * 1024) * 3 // 4)]
)
def test_advertised_size_fits_broker_limit_after_base64(maxsize: int, broker: int | None, announced: int) -> None:
    assert advertised_size(maxsize, broker) == announced


def test_configured_hostname_overrides_resolved_one() -> None:
    assert policy().hostname("192.0.2.1") == "found.test"
    assert policy(smtp_hostname="mx.test").hostname("192.0.2.1") == "mx.test"
