"""The objects passed to ``python://`` hooks.

A ``Message`` is a private copy, so changes made after the hook has timed out have no effect.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from email.message import EmailMessage
from typing import Any

from mtaq.model.codec import get_inline_content, set_inline_content
from mtaq.protocols.mime.policy import parse_email


@dataclass(frozen=True, slots=True)
class HookClient:
    """The SMTP client.

    Attributes:
        ip: The client's IP address.
        port: The client's port.
        helo: The name given in EHLO or HELO.
        secure: Whether the session uses TLS.
        user: The authenticated user, or ``None``.
        esmtp: Whether the client used EHLO.
    """

    ip: str
    port: int
    helo: str
    secure: bool
    user: str | None = None
    esmtp: bool = True

    @classmethod
    def of(cls, client: Mapping[str, Any]) -> HookClient:
        """Create an instance from the ``client`` JSON property."""
        return cls(
            client["ip"],
            client["port"],
            client["helo"],
            client["secure"],
            client.get("user"),
            client.get("esmtp", True),
        )


@dataclass(frozen=True, slots=True)
class Sender:
    """The argument of a hook's ``sender`` method: a MAIL command.

    Attributes:
        client: The SMTP client.
        envelope: The envelope sender; empty for the null sender.
        parameters: The command's ESMTP parameters, such as ``SIZE=1234``.
    """

    client: HookClient
    envelope: str
    parameters: tuple[str, ...] = ()

    @classmethod
    def of(cls, session: Mapping[str, Any]) -> Sender:
        """Create an instance from the hook's JSON input."""
        return cls(HookClient.of(session["client"]), session["envelope"], tuple(session.get("parameters", ())))


@dataclass(frozen=True, slots=True)
class Recipient:
    """The argument of a hook's ``recipient`` method: a RCPT command.

    Attributes:
        client: The SMTP client.
        envelope: The envelope sender; empty for the null sender.
        recipient: The envelope recipient.
        parameters: The command's ESMTP parameters, such as ``NOTIFY=NEVER``.
    """

    client: HookClient
    envelope: str
    recipient: str
    parameters: tuple[str, ...] = ()

    @classmethod
    def of(cls, session: Mapping[str, Any]) -> Recipient:
        """Create an instance from the hook's JSON input."""
        client, parameters = HookClient.of(session["client"]), tuple(session.get("parameters", ()))
        return cls(client, session["envelope"], session["recipient"], parameters)


class HookMessage(dict[str, Any]):
    """The argument of a hook's ``message`` method, and of a pipeline step: a dictionary of the whole mail.

    It holds the inbox JSON, with ``recipients`` instead of ``recipient``. Changes take effect if the mail is accepted.
    """

    @classmethod
    def of(cls, properties: Mapping[str, Any]) -> HookMessage:
        """Create an instance from a deep copy of the message's JSON properties."""
        return cls(copy.deepcopy(dict(properties)))

    @property
    def envelope(self) -> str:
        """The envelope sender; empty for the null sender. To change it, assign ``message["envelope"]``."""
        return str(self["envelope"])

    @property
    def recipients(self) -> list[str]:
        """The envelope recipients. Change the list or assign a new one; at least one recipient must remain."""
        recipients: list[str] = self["recipients"]
        return recipients

    @recipients.setter
    def recipients(self, addresses: list[str]) -> None:
        self["recipients"] = addresses

    @property
    def content(self) -> bytes:
        """The raw headers and body; assign to replace them. For content in the message store, only the headers."""
        return get_inline_content(self)

    @content.setter
    def content(self, content: bytes) -> None:
        set_inline_content(self, content)

    def email(self) -> EmailMessage:
        """Parse the content. Changes to the result do not affect the message."""
        return parse_email(self.content)
