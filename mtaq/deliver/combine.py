# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Decide which single-recipient transactions can be sent as one.

Only transactions that are identical except for their RCPT command are combined, so every recipient gets the same bytes
as if it had been sent alone. ``scheduler.combiner`` collects them, and ``resend`` handles their failures.
See docs/develop/scheduler.md.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Hashable, Mapping, Sequence, Set
from typing import Final

from mtaq.model.message import OutboxMessage
from mtaq.model.records import replace
from mtaq.protocols.smtp.client_commands import PeerExtensions, Transaction
from mtaq.protocols.smtp.dsn import RecipientDsn

#: Bytes at each end of the content that go into a fingerprint. Hashing all of it would slow down every message.
_FINGERPRINT_BYTES: Final = 512
#: How far into the content to look for our own ``Received`` header.
_TRACE_HEADER_BYTES: Final = 4096

_is_mtaq_id: Final = re.compile(r".+\.[0-9a-v]{26}\.[0-9]+").fullmatch


def count_copies(message: OutboxMessage, content: bytes) -> int | None:
    """Return how many recipients *message* was submitted for; ``None`` means more than one, but the count is unknown.

    The result is only a hint for deciding whether to wait for identical messages, so it defaults to 1 when in doubt.
    """
    if message.template is not None:
        return 1
    if message.key is not None and message.key.copies:
        return message.key.copies
    message_id = message.message_id
    if not message_id.endswith(".1"):
        return None if _is_mtaq_id(message_id) else 1
    # Our Received header names the recipient only if there is no other.
    id_clause = b"\tid " + message_id[:-2].encode()
    start = content.find(id_clause, 0, _TRACE_HEADER_BYTES)
    return 1 if start < 0 or content.startswith(b"\r\n\tfor <", start + len(id_clause)) else None


def is_combinable(message: OutboxMessage) -> bool:
    """Return whether *message* may share a transaction with other recipients.

    Another recipient may have caused an earlier failure, and could keep all of them deferred until they expire. A retry
    is therefore combined only once, and only if the server gave a reason that is likely to have passed.
    """
    if not message.attempts:
        return True
    failures = [
        result
        for result in message.properties["results"]
        if isinstance(result, Mapping) and result.get("state") in ("rcptto", "data", "message")
    ]
    if len(failures) != 1:
        return not failures
    state, code, category = (failures[0].get(name) for name in ("state", "code", "category"))
    return (state == "rcptto" and code is not None) or code in (421, 432) or category in ("rate", "greylist")


def list_option_names(message: OutboxMessage) -> tuple[str, ...]:
    """Return a message's JSON property names if another program wrote it, or an empty tuple if mtaq did.

    Messages from other programs count as copies of the same email only if they set the same properties.
    """
    return () if _is_mtaq_id(message.message_id) else tuple(sorted(message.properties.keys() - {"dsn"}))


def fingerprint(transaction: Transaction, *, across_domains: bool) -> Hashable | None:
    """Return a cheap key that combinable transactions share, or ``None`` if this one must be sent alone.

    Bounces are sent alone, because servers reject bounces with several recipients. So is mail with a non-ASCII address,
    which would make SMTPUTF8 necessary for all recipients.

    Args:
        across_domains: Whether recipient domains may be mixed. This is true only for smarthosts, because the MX hosts
            of Google and Microsoft accept only one domain per transaction.
    """
    recipient, content, stored_body = transaction.forward_paths[0], transaction.content, transaction.stored
    if not transaction.is_combinable or transaction.reverse_path is None or not recipient.is_ascii:
        return None
    if stored_body is not None and stored_body.key is None:
        return None
    return (
        transaction.reverse_path,
        "" if across_domains else recipient.domain,
        len(content),
        hash(content[:_FINGERPRINT_BYTES]),
        hash(content[-_FINGERPRINT_BYTES:]) if stored_body is None else stored_body.key,
    )


def can_combine(transaction: Transaction, others: Sequence[Transaction]) -> bool:
    """Return whether a transaction can join an already combined group that has the same fingerprint."""
    first_transaction, recipient = others[0], transaction.forward_paths[0]
    if (
        _get_envelope_parameters(transaction) != _get_envelope_parameters(first_transaction)
        or transaction.content != first_transaction.content
    ):
        return False
    # A server would merge two copies for the same mailbox.
    local_part = recipient.local_part.lower()
    return not any(
        path.domain == recipient.domain and path.local_part.lower() == local_part
        for other in others
        for path in other.forward_paths
    )


def _get_envelope_parameters(transaction: Transaction) -> tuple[object, ...]:
    return (
        transaction.body,
        transaction.smtputf8,
        transaction.requiretls,
        transaction.ret,
        transaction.envid,
        transaction.prepare_for_peer,
        transaction.option_names,
    )


def count_within_limits(transactions: Sequence[Transaction], peer: PeerExtensions, used_domains: Set[str]) -> int:
    """Return how many transactions, taken in order, fit the server's RCPTMAX and RCPTDOMAINMAX (RFC 9422).

    RCPTDOMAINMAX applies to the whole session, so the connection's *used_domains* count too.
    """
    count = min(len(transactions), peer.max_recipients or len(transactions))
    if peer.max_recipient_domains is not None:
        domains = set(used_domains)
        for index, transaction in enumerate(transactions[:count]):
            domains.add(transaction.forward_paths[0].domain)
            if len(domains) > peer.max_recipient_domains:
                return index
    return count


def merge_transactions(transactions: Sequence[Transaction]) -> Transaction:
    """Merge the transactions into a single transaction with all their recipients."""

    def on_content() -> Awaitable[None] | None:
        results = [transaction.on_content() for transaction in transactions if transaction.on_content is not None]
        pending = [result for result in results if result is not None]
        return _wait_for_all(pending) if pending else None

    return replace(
        transactions[0],
        forward_paths=tuple(transaction.forward_paths[0] for transaction in transactions),
        dsn=tuple(transaction.dsn[0] if transaction.dsn else RecipientDsn() for transaction in transactions),
        on_content=on_content,
    )


async def _wait_for_all(pending: Sequence[Awaitable[None]]) -> None:
    """Wait for all pending operations to finish, then raise the first exception, if any."""
    for result in await asyncio.gather(*pending, return_exceptions=True):
        if result is not None:
            raise result
