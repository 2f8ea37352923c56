# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Processing steps for a received message; ``receive.intake`` defines their order.

A step may modify the message or raise ``MessageRejected``.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from mtaq.model.address import Address, address_parts
from mtaq.protocols.mailauth.authres import format_authres
from mtaq.protocols.mailauth.authres_forged import remove_forged_results
from mtaq.protocols.mailauth.origin import Origin
from mtaq.protocols.mailauth.spf import SpfResult
from mtaq.protocols.mailauth.spf_received import format_received_spf
from mtaq.protocols.mime.extract import EXTRACTED_NAMES, extract_shared_fields
from mtaq.protocols.mime.headers import header_end
from mtaq.protocols.mime.mq_fields import strip_mq_fields
from mtaq.protocols.mime.received import build_received_header, build_return_path_header
from mtaq.receive.check_rejection import find_check_rejection
from mtaq.receive.message import MessageRejected, ReceivedMessage, SessionContext
from mtaq.receive.properties import BadField, extract_properties, extraction_mode, merge_properties

if TYPE_CHECKING:
    from mtaq.receive.checks import CheckRunner

#: Parsing this much takes about a millisecond; anything larger is parsed in a thread.
THREAD_THRESHOLD_BYTES: Final = 64 * 1024


async def run_checks(message: ReceivedMessage, context: SessionContext, runner: CheckRunner) -> None:
    """Run the authentication and spam checks, and enforce ``smtp-check-reject``."""
    policy, options, connection = context.policy, context.policy.options, context.connection
    envelope = address_parts(message.envelope)
    origin = Origin(
        client_ip=connection.remote_ip if context.spool is None else None,
        helo=connection.helo,
        envelope=Address(envelope["local"], envelope["domain"]) if message.envelope else None,
        recipients=tuple(str(recipient.address) for recipient in message.recipients),
        user=connection.user,
        receiver=context.hostname,
        queue_id=message.transaction_id,
        received_at=message.received_at,
    )
    report = message.checks = await runner.run(
        message.content, origin, options.smtp_check, spam=policy.spam, stored=message.stored
    )
    message.properties["checks"] = report.to_json()
    rejection = find_check_rejection(report, options.smtp_check_reject, origin, options.smtp_check_exempt_range)
    if rejection is not None:
        reply, reason = rejection
        raise MessageRejected(reply, stage="check", reason=reason)


def apply_mq_headers(message: ReceivedMessage, context: SessionContext) -> dict[str, Any]:
    """Convert ``x-mq-*`` headers to message properties, and return those properties.

    Depending on ``extraction_mode``, the headers may instead be stripped or left in place. The result is then empty.
    """
    options, connection = context.policy.options, context.connection
    mode = extraction_mode(options, remote_ip=connection.remote_ip, user=connection.user)
    if options.smtp_extract == "relay" and context.policy.is_trusted(connection.remote_ip, authenticated=False):
        mode = "take"
    if mode == "strip":
        message.content = strip_mq_fields(message.content)
    elif mode == "take":
        is_strict = options.smtp_validate_address == "strict"
        try:
            extraction = extract_properties(message.content, now=message.received_at, strict=is_strict)
        except BadField as error:
            raise MessageRejected(error.reply, stage="content") from error
        if extraction.properties:
            message.properties, message.recipients = merge_properties(
                message.properties, message.recipients, extraction.properties
            )
            if connection.user is not None and "idempotency-key" in extraction.properties:
                message.properties["idempotency-scope"] = f"smtp:{connection.user}"
        message.content = extraction.content
        return extraction.properties
    return {}


async def drop_forged_results(message: ReceivedMessage, context: SessionContext) -> None:
    """Remove Authentication-Results headers that use our authserv-id (RFC 8601 §5)."""
    is_large = header_end(message.content, THREAD_THRESHOLD_BYTES) == THREAD_THRESHOLD_BYTES
    for authserv_id in context.policy.authserv_ids(context.hostname):
        remove_forged = partial(remove_forged_results, message.content, authserv_id)
        message.content = await asyncio.to_thread(remove_forged) if is_large else remove_forged()


async def update_extracted(message: ReceivedMessage, parse_mode: str) -> None:
    """Rebuild the ``extracted`` property from the content, keeping custom keys added by hooks.

    Args:
        parse_mode: ``smtp-parse``.
    """
    previous_extracted = message.properties.get("extracted")
    if parse_mode == "none" and previous_extracted is None:
        return
    parse_fully = message.key is None and (
        parse_mode == "full" or (isinstance(previous_extracted, dict) and "attachments" in previous_extracted)
    )
    if parse_fully and len(message.content) > THREAD_THRESHOLD_BYTES:
        extracted = await asyncio.to_thread(extract_shared_fields, message.content, message.envelope, full=True)
    else:
        extracted = extract_shared_fields(message.content, message.envelope, full=parse_fully)
    if isinstance(previous_extracted, dict):
        extracted |= {name: value for name, value in previous_extracted.items() if name not in EXTRACTED_NAMES}
    message.properties["extracted"] = extracted


def build_trace_headers(message: ReceivedMessage, context: SessionContext, *, is_final: bool) -> bytes:
    """Return the headers to prepend to *message*; *is_final* means local delivery.

    The order is Return-Path for local delivery (RFC 5321 §4.4), check results if enabled (RFC 8601 §4.1, RFC 7208
    §9.1), Received, and any headers added by repairs. The results thus sit directly above the hop that produced them.
    """
    policy, connection, recipients = context.policy, context.connection, message.recipients
    smtputf8 = bool(message.properties.get("smtputf8"))
    trace_headers = build_received_header(
        helo=connection.helo,
        remote_ip=connection.remote_ip,
        hostname=context.hostname,
        esmtp=context.esmtp,
        tls=connection.tls,
        is_authenticated=connection.user is not None,
        smtputf8=smtputf8,
        transaction_id=message.transaction_id,
        recipient=str(recipients[0].address) if len(recipients) == 1 else "",
        now=message.received_at,
        client_name="" if message.checks is None else message.checks.client_name,
    )
    if message.checks is not None and ("local" if is_final else "nonlocal") in policy.options.smtp_auth_results:
        result_headers = format_authres(policy.authserv_id(context.hostname), message.checks.verdicts(), utf8=smtputf8)
        spf_result = message.checks.results.get("spf")
        if policy.options.smtp_received_spf and isinstance(spf_result, SpfResult):
            result_headers += format_received_spf(spf_result)
        trace_headers = result_headers + trace_headers
    if is_final:
        trace_headers = build_return_path_header(message.envelope) + trace_headers
    # Content that starts with whitespace would otherwise continue our last header.
    return trace_headers + message.added_headers + (b"\r\n" if message.content.startswith((b" ", b"\t")) else b"")
