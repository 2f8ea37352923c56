"""Call the operator's hook and pipeline (``smtp-hook``, ``smtp-pipeline``) and apply their decisions.

``mtaq.hooks`` converts any hook failure into a transient rejection.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

from mtaq.model.address import address_text
from mtaq.model.decision import Decision, accept
from mtaq.model.reply import Reply
from mtaq.receive.message import Dropped, ReceivedMessage, Refusal, SessionFacts
from mtaq.smtp import codes
from mtaq.smtp.grammar import parse_forward_path
from mtaq.smtp.server_events import Command, Mail, MailTransaction, Rcpt


async def command_decision(command: Command, facts: SessionFacts) -> Reply:
    """Return the hook's reply to a non-envelope command, or ``codes.OK`` to use the default reply."""
    assert facts.hook is not None  # the session emits this event only if there is a hook
    verb, argument = command.verb.decode(), command.argument.decode("utf-8", "replace")
    decision = await facts.hook.command(command.verb, _session(facts, verb.lower(), argument=argument))
    return codes.OK if decision == accept() else decision.reply


async def sender_decision(mail: Mail, facts: SessionFacts) -> Reply | None:
    """Return the hook's rejection of the envelope sender, or ``None``."""
    if facts.hook is None:
        return None
    session = _session(facts, "sender", _mail_parameters(mail), envelope=address_text(mail.reverse_path))
    return _refusal(await facts.hook.sender(session))


async def recipient_decision(rcpt: Rcpt, transaction: MailTransaction, facts: SessionFacts) -> Reply | None:
    """Return the hook's rejection of a recipient, or ``None``."""
    if facts.hook is None:
        return None
    envelope, recipient = address_text(transaction.reverse_path), str(rcpt.forward_path)
    session = _session(facts, "recipient", _rcpt_parameters(rcpt), envelope=envelope, recipient=recipient)
    return _refusal(await facts.hook.recipient(session))


async def decide_message(message: ReceivedMessage, facts: SessionFacts) -> bool:
    """Run the hook and then the pipeline; return whether they changed the content or envelope sender.

    Raises:
        MessageRejected: One of them rejected the message or failed.
        MessageDropped: One of them asked to accept and discard it.
    """
    before = message.content, message.envelope
    if facts.hook is not None:
        _apply(await facts.hook.message(message.to_json()), message, "message")
    if facts.policy.pipeline is not None:
        _apply(await facts.policy.pipeline.run(message.to_json()), message, "pipeline")
    return (message.content, message.envelope) != before


def _apply(decision: Decision, message: ReceivedMessage, point: Literal["message", "pipeline"]) -> None:
    if decision.action == "drop":
        raise Dropped(decision.decided_by, point)
    refusal = _refusal(decision)
    if refusal is not None:
        key = "smtp-hook" if point == "message" else "smtp-pipeline"
        raise Refusal(refusal, stage="hook", reason=f"{key}: {refusal.text}")
    if decision.message is not None:
        # The hook layer has already validated the addresses and content.
        texts = decision.message["recipients"]
        recipients = [parse_forward_path(text.encode(), strict=False, smtputf8=True, bare=True) for text in texts]
        message.change(decision.message, recipients)


def _refusal(decision: Decision) -> Reply | None:
    return decision.reply if decision.action in ("reject", "defer") else None


def _mail_parameters(mail: Mail) -> list[str]:
    """Return the MAIL parameters, omitting the default BODY=7BIT."""
    values = (("SIZE", mail.size), ("BODY", mail.body.upper()), ("RET", mail.ret), ("ENVID", mail.envid))
    given = [f"{name}={value}" for name, value in values if value not in (None, "7BIT")]
    return given + ["SMTPUTF8"] * mail.smtputf8 + ["REQUIRETLS"] * mail.requiretls


def _rcpt_parameters(rcpt: Rcpt) -> list[str]:
    notify = [f"NOTIFY={','.join(rcpt.notify)}"] if rcpt.notify else []
    return notify + ([f"ORCPT={rcpt.orcpt}"] if rcpt.orcpt else [])


def _session(facts: SessionFacts, point: str, parameters: Sequence[str] = (), **values: str) -> dict[str, Any]:
    """Build the JSON for a hook call without a message, omitting empty *parameters*."""
    connection = facts.connection
    client: dict[str, Any] = {
        "ip": connection.remote_ip,
        "port": connection.remote_port,
        "helo": connection.helo,
        "esmtp": facts.esmtp,
        "secure": connection.tls is not None,
    }
    if connection.user is not None:
        client["user"] = connection.user
    session = {"hook": point, "hostname": facts.hostname, "client": client, **values}
    return session | {"parameters": parameters} if parameters else session
