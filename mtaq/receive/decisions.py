"""Call the operator's hook and pipeline (``smtp-hook``, ``smtp-pipeline``) and apply their decisions.

``mtaq.hooks`` converts any hook failure into a transient rejection.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

from mtaq.model.address import format_address
from mtaq.model.decision import Decision, accept
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.grammar import parse_forward_path
from mtaq.protocols.smtp.server_events import Command, Mail, MailTransaction, Rcpt
from mtaq.receive.message import MessageDropped, MessageRejected, ReceivedMessage, SessionContext


async def call_command_hook(command: Command, context: SessionContext) -> Reply:
    """Call the hook for a command other than MAIL or RCPT, and return its reply.

    ``codes.OK`` means that the session should send its default reply.
    """
    assert context.hook is not None  # the session emits this event only if there is a hook
    verb, argument = command.verb.decode(), command.argument.decode("utf-8", "replace")
    decision = await context.hook.command(command.verb, _build_hook_input(context, verb.lower(), argument=argument))
    return codes.OK if decision == accept() else decision.reply


async def call_sender_hook(mail_command: Mail, context: SessionContext) -> Reply | None:
    """Return the hook's rejection of the envelope sender, or ``None``."""
    if context.hook is None:
        return None
    session = _build_hook_input(
        context, "sender", _format_mail_parameters(mail_command), envelope=format_address(mail_command.reverse_path)
    )
    return _build_rejection_reply(await context.hook.sender(session))


async def call_recipient_hook(rcpt: Rcpt, transaction: MailTransaction, context: SessionContext) -> Reply | None:
    """Return the hook's rejection of a recipient, or ``None``."""
    if context.hook is None:
        return None
    envelope, recipient = format_address(transaction.reverse_path), str(rcpt.forward_path)
    session = _build_hook_input(
        context, "recipient", _format_rcpt_parameters(rcpt), envelope=envelope, recipient=recipient
    )
    return _build_rejection_reply(await context.hook.recipient(session))


async def call_message_hooks(message: ReceivedMessage, context: SessionContext) -> bool:
    """Run the hook and then the pipeline; return whether they changed the content or envelope sender.

    Raises:
        MessageRejected: One of them rejected the message or failed.
        MessageDropped: One of them asked to accept and discard it.
    """
    original_values = message.content, message.envelope
    if context.hook is not None:
        _apply_decision(await context.hook.message(message.to_json()), message, "message")
    if context.policy.pipeline is not None:
        _apply_decision(await context.policy.pipeline.run(message.to_json()), message, "pipeline")
    return (message.content, message.envelope) != original_values


def _apply_decision(decision: Decision, message: ReceivedMessage, point: Literal["message", "pipeline"]) -> None:
    if decision.action == "drop":
        raise MessageDropped(decision.decided_by, point)
    rejection = _build_rejection_reply(decision)
    if rejection is not None:
        option_name = "smtp-hook" if point == "message" else "smtp-pipeline"
        raise MessageRejected(rejection, stage="hook", reason=f"{option_name}: {rejection.text}")
    if decision.message is not None:
        # The hook layer has already validated the addresses and content.
        recipient_addresses = decision.message["recipients"]
        recipients = [
            parse_forward_path(text.encode(), strict=False, smtputf8=True, allow_unqualified=True)
            for text in recipient_addresses
        ]
        message.apply_changes(decision.message, recipients)


def _build_rejection_reply(decision: Decision) -> Reply | None:
    return decision.reply if decision.action in ("reject", "defer") else None


def _format_mail_parameters(mail_command: Mail) -> list[str]:
    """Return the MAIL parameters, omitting the default BODY=7BIT."""
    values = (
        ("SIZE", mail_command.size),
        ("BODY", mail_command.body.upper()),
        ("RET", mail_command.ret),
        ("ENVID", mail_command.envid),
    )
    parameters = [f"{name}={value}" for name, value in values if value not in (None, "7BIT")]
    return parameters + ["SMTPUTF8"] * mail_command.smtputf8 + ["REQUIRETLS"] * mail_command.requiretls


def _format_rcpt_parameters(rcpt: Rcpt) -> list[str]:
    notify = [f"NOTIFY={','.join(rcpt.notify)}"] if rcpt.notify else []
    return notify + ([f"ORCPT={rcpt.orcpt}"] if rcpt.orcpt else [])


def _build_hook_input(
    context: SessionContext, point: str, parameters: Sequence[str] = (), **values: str
) -> dict[str, Any]:
    """Build the JSON input for a hook that runs on an SMTP command. An empty parameter list is omitted."""
    connection = context.connection
    client: dict[str, Any] = {
        "ip": connection.remote_ip,
        "port": connection.remote_port,
        "helo": connection.helo,
        "esmtp": context.esmtp,
        "secure": connection.tls is not None,
    }
    if connection.user is not None:
        client["user"] = connection.user
    session = {"hook": point, "hostname": context.hostname, "client": client, **values}
    return session | {"parameters": parameters} if parameters else session
