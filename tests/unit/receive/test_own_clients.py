"""Repairs that apply to trusted clients."""

from __future__ import annotations

import pytest

from mtaq.model.address import Address
from mtaq.protocols.smtp.dsn import RecipientDsn
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.message import merge_recipients
from tests.unit.receive.fakes import policy

pytestmark = pytest.mark.compiled


@pytest.mark.parametrize(
    ("options", "ip", "logged_in", "is_own"),
    [
        ({"smtp_range": "10.0.0.0/8"}, "10.0.0.1", False, True),
        ({"smtp_range": "10.0.0.0/8", "smtp_relay": "none"}, "10.0.0.1", False, False),
        ({"smtp_range": "0.0.0.0/0"}, "10.0.0.1", False, False),
        ({"smtp_range": "0.0.0.0/0"}, "10.0.0.1", True, True),
        ({"smtp_range": "0.0.0.0/0", "smtp_extract_range": "10.0.0.0/8"}, "10.0.0.1", False, True),
    ],
)
def test_line_endings_are_repaired_only_for_trusted_clients(
    options: dict[str, str], ip: str, logged_in: bool, is_own: bool
) -> None:
    session = policy(**options).session_options("10.0.0.2", ip, authenticated=logged_in)
    assert ("line-ends" in session.repairs) is is_own
    assert "long-lines" in session.repairs
    assert session.dsn is is_own


def test_smtp_repair_none_disables_all_repairs() -> None:
    session = policy(smtp_range="10.0.0.0/8", smtp_repair="none").session_options("", "10.0.0.1", authenticated=True)
    assert session.repairs == ()
    assert not session.lenient


def test_duplicate_recipients_are_merged_and_keep_dsn_parameters() -> None:
    ann, bob = Address("ann", "example.com"), Address("bob", "example.com")
    transaction = MailTransaction(
        None, forward_paths=[ann, ann._replace(local_part="ANN"), bob], dsn={2: RecipientDsn(("NEVER",))}
    )
    merge_recipients(transaction)
    assert transaction.forward_paths == [ann, bob]
    assert transaction.dsn == {1: RecipientDsn(("NEVER",))}
