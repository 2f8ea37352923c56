# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Processing steps for a received message; ``receive.intake`` defines their order.

A step may modify the message or raise ``MessageRejected``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from functools import partial
from typing import Final

from mtaq.mailauth.authres import compose
from mtaq.mailauth.authres_forged import without_forged
from mtaq.mailauth.origin import Origin
from mtaq.mailauth.spf import SpfResult
from mtaq.mailauth.spf_received import received_spf
from mtaq.mime.extract import EXTRACTED_NAMES, extracted_shared
from mtaq.mime.headers import header_end
from mtaq.mime.mq_fields import strip_mq_fields
from mtaq.mime.received import missing_fields, received_field, return_path_field
from mtaq.model.address import Address, address_parts
from mtaq.receive.check_refusal import refusal_of
from mtaq.receive.checks import Checks
from mtaq.receive.message import ReceivedMessage, Refusal, SessionFacts
from mtaq.receive.properties import BadField, laid_over, take_properties, treatment

#: Parsing this much takes about a millisecond; anything larger is parsed in a thread.
LARGE_BYTES: Final = 64 * 1024


async def check(message: ReceivedMessage, facts: SessionFacts, checks: Checks) -> None:
    """Run the authentication and spam checks, and enforce ``smtp-check-reject``."""
    policy, options, connection = facts.policy, facts.policy.options, facts.connection
    envelope = address_parts(message.envelope)
    origin = Origin(
        client_ip=connection.remote_ip if facts.spool is None else None,
        helo=connection.helo,
        envelope=Address(envelope["local"], envelope["domain"]) if message.envelope else None,
        recipients=tuple(str(recipient.address) for recipient in message.recipients),
        user=connection.user,
        receiver=facts.hostname,
        queue_id=message.transaction_id,
        received_at=message.received_at,
    )
    report = message.checks = await checks.run(
        message.content, origin, options.smtp_check, spam=policy.spam, stored=message.stored
    )
    message.properties["checks"] = report.to_json()
    if (refusal := refusal_of(report, options.smtp_check_reject, origin)) is not None:
        reply, reason = refusal
        raise Refusal(reply, stage="check", reason=reason)


def take_mq_fields(message: ReceivedMessage, facts: SessionFacts) -> None:
    """Convert ``x-mq-*`` headers to properties, or strip them if the client is untrusted."""
    options, connection = facts.policy.options, facts.connection
    way = treatment(options, remote_ip=connection.remote_ip, user=connection.user)
    if way == "strip":
        message.content = strip_mq_fields(message.content)
    elif way == "take":
        is_strict = options.smtp_validate_address == "strict"
        try:
            taken = take_properties(message.content, now=message.received_at, strict=is_strict)
        except BadField as error:
            raise Refusal(error.reply, stage="content") from error
        if taken.properties:
            message.properties, message.recipients = laid_over(message.properties, message.recipients, taken.properties)
        message.content = taken.content


async def drop_forged_results(message: ReceivedMessage, facts: SessionFacts) -> None:
    """Remove Authentication-Results headers that use our authserv-id (RFC 8601 §5)."""
    is_large = header_end(message.content, LARGE_BYTES) == LARGE_BYTES
    for name in facts.policy.claimed_ids(facts.hostname):
        clean = partial(without_forged, message.content, name)
        message.content = await asyncio.to_thread(clean) if is_large else clean()


async def describe(message: ReceivedMessage, wanted: str) -> None:
    """Rebuild the ``extracted`` property from the content, keeping custom keys added by hooks.

    Args:
        parse_mode: ``smtp-parse``.
    """
    known = message.properties.get("extracted")
    if wanted == "none" and known is None:
        return
    full = message.key is None and (wanted == "full" or (isinstance(known, dict) and "attachments" in known))
    if full and len(message.content) > LARGE_BYTES:
        found = await asyncio.to_thread(extracted_shared, message.content, message.envelope, full=True)
    else:
        found = extracted_shared(message.content, message.envelope, full=full)
    if isinstance(known, dict):
        found |= {name: value for name, value in known.items() if name not in EXTRACTED_NAMES}
    message.properties["extracted"] = found


def add_missing_fields(message: ReceivedMessage, facts: SessionFacts, names: Collection[bytes]) -> None:
    """Add missing Date and Message-ID headers for trusted clients; large providers require them (RFC 6409 §8)."""
    policy, connection = facts.policy, facts.connection
    if facts.spool is None and not policy.is_own_client(connection.remote_ip, logged_in=connection.user is not None):
        return
    message_id = f"{message.transaction_id}@{facts.hostname}"
    missing = missing_fields(message.content, names, now=message.received_at, message_id=message_id)
    for name, line in missing.items():
        if name in policy.options.smtp_repair:
            message.added += line
            message.repaired += (name,)


def trace_fields(message: ReceivedMessage, facts: SessionFacts, *, is_final: bool) -> bytes:
    """Return the headers to prepend to *message*; *is_final* means local delivery.

    The order is Return-Path for local delivery (RFC 5321 §4.4), check results if enabled (RFC 8601 §4.1, RFC 7208
    §9.1), Received, and any added Date and Message-ID. The results thus sit directly above the hop that produced them.
    """
    policy, connection, recipients = facts.policy, facts.connection, message.recipients
    smtputf8 = bool(message.properties.get("smtputf8"))
    fields = received_field(
        helo=connection.helo,
        remote_ip=connection.remote_ip,
        hostname=facts.hostname,
        esmtp=facts.esmtp,
        tls=connection.tls,
        is_logged_in=connection.user is not None,
        smtputf8=smtputf8,
        transaction_id=message.transaction_id,
        recipient=str(recipients[0].address) if len(recipients) == 1 else "",
        now=message.received_at,
    )
    if message.checks is not None and ("local" if is_final else "nonlocal") in policy.options.smtp_auth_results:
        results = compose(policy.authserv_id(facts.hostname), message.checks.verdicts(), utf8=smtputf8)
        spf = message.checks.results.get("spf")
        if policy.options.smtp_received_spf and isinstance(spf, SpfResult):
            results += received_spf(spf)
        fields = results + fields
    if is_final:
        fields = return_path_field(message.envelope) + fields
    # Content that starts with whitespace would otherwise continue our last header.
    return fields + message.added + (b"\r\n" if message.content.startswith((b" ", b"\t")) else b"")
