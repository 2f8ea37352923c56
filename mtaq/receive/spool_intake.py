"""Submit spooled messages to ``receive.intake`` as if they had arrived over SMTP.

Anyone who can write to the directory is trusted like an authenticated client: they may relay and use ``x-mq-*`` headers
(``spool-extract``). Global options apply, but ``@port`` overrides do not.
"""

from __future__ import annotations

from dataclasses import replace

from mtaq.config import ReceiveOptions
from mtaq.config.spool import SpoolOptions
from mtaq.model.message import ConnectionInfo, SpoolFileInfo
from mtaq.model.reply import Reply
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.intake import Intake
from mtaq.receive.message import SessionContext
from mtaq.receive.policy import PortPolicy
from mtaq.receive.spool_directory import SpooledMessage

#: Placeholder session and client for logs and the ``Received:`` header.
SESSION_ID = "spool"
_CONNECTION = ConnectionInfo(local_ip="127.0.0.1", local_port=0, remote_ip="127.0.0.1", remote_port=0, helo="localhost")


def spool_receive_options(options: ReceiveOptions, spool: SpoolOptions) -> ReceiveOptions:
    """Return the inbound options that apply to spooled mail."""
    return replace(options, smtp_extract="true" if spool.spool_extract else "false")


class SpoolIntake:
    """Adapts spooled messages to SMTP transactions.

    Attributes:
        policy: May be replaced at any time; applies from the next message.
    """

    def __init__(self, intake: Intake, policy: PortPolicy) -> None:
        """Create an adapter that submits spooled messages to ``Intake``, using the given port policy."""
        self.policy = policy
        self._intake = intake

    async def accept(self, message: SpooledMessage) -> Reply:
        """Queue *message* for each recipient and return the SMTP reply."""
        envelope, recipients, content = message.parsed_content
        addresses = [address for address in (envelope, *recipients) if address is not None]
        transaction = MailTransaction(
            reverse_path=envelope,
            body="7bit" if content.isascii() else "8bitmime",
            smtputf8=not all(address.is_ascii for address in addresses),
            forward_paths=list(recipients),
        )
        context = SessionContext(
            session_id=SESSION_ID,
            connection=_CONNECTION,
            hostname=self.policy.hostname(_CONNECTION.local_ip),
            esmtp=False,
            policy=self.policy,
            hook=self.policy.hook.for_session() if self.policy.hook is not None else None,
            spool=SpoolFileInfo(
                directory=message.directory, file=message.file, user=message.user, size_bytes=message.size_bytes
            ),
        )
        return await self._intake.accept(transaction, content, context)
