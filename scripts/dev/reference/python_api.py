"""What the Python reference covers: its pages, and the members that it leaves out.

A member without a leading underscore is documented unless ``INTERNAL`` lists it. ``python_pages`` renders the pages.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from mtaq import client, hooks
from mtaq.client import testing
from mtaq.client.attachments import MessageAttachment
from mtaq.client.headers import HeaderView
from mtaq.client.script.message import ScriptMessage
from mtaq.model.script_decision import ScriptDecision

#: Members that exist for mtaq's own modules, and former names. They keep working, because old scripts may use them.
INTERNAL: Mapping[type, set[str]] = {
    client.Message: {
        "amqp_id", "cancel_forwards", "consumed", "derived_id", "encode", "encode_decisions", "enter_block",
        "is_withheld_from", "next_message_id", "on_forward", "outbox", "script_times", "store", "times", "trace",
        "trace_headers", "was_handed_out", "was_processed",
    },
    client.Queues: {
        "add_consumption", "close", "declare_specs", "is_embedded", "publish_encoded", "put", "raise_forward_error",
        "report_on",
    },
    client.Consumption: {
        "abandon", "afresh", "copy_for_retry", "failed", "handle_failure", "has_ready_message", "is_consuming",
        "raise_forward_error", "refuse", "unacked",
    },
    client.MessageBatch: {"enter_block"},
    client.DeliveryResult: {"of"},
    MessageAttachment: {"bind", "data", "media_type"},
    ScriptDecision: {"to_properties"},
    ScriptMessage: {"ack", "enter_block", "is_strict", "requeue"},
    hooks.Client: {"of"},
    hooks.Decision: {"decided_by", "reply"},
    hooks.Message: {"of"},
    hooks.Recipient: {"of"},
    hooks.Sender: {"of"},
}  # fmt: skip
INTERNAL_PARAMETERS = {"fills_batch", "message_factory"}


@dataclass(frozen=True)
class Page:
    """One page of the reference.

    Attributes:
        first: The names to show first, in this order. The rest of the module's ``__all__`` follows.
        unexported: Classes that a script gets instances of, but does not import.
    """

    module: ModuleType
    introduction: str
    first: tuple[str, ...]
    unexported: tuple[type, ...] = ()

    @property
    def objects(self) -> dict[str, Any]:
        """The functions and classes, by their public names."""
        found = {name: getattr(self.module, name) for name in self.module.__all__}
        found |= {cls.__name__: cls for cls in self.unexported}
        return {name: found[name] for name in (*self.first, *found)}


_CLIENT = """\
# Python client

`mtaq.client` is the library for [consumer scripts](../guide/consumers.md).
A `handle` function needs only [`Message`](#message).
A program with its own loop starts with [`connect`](#connect):

```python
from mtaq.client.sync import address_from_environment, connect

with connect(address_from_environment()) as queues:
    for message in queues.consume("inbox"):
        with message:
            message.subject = "[EXTERNAL] " + message.subject
            message.forward("outbox")
```

This page shows the signatures of `mtaq.client`, which is for asyncio.
`mtaq.client.sync` has the same names, except where noted.
With it, leave out `async` and `await`, and use plain `with` and `for`.
Its `consume` and `results` return ordinary iterators.
`ScriptMessage`, `HeaderView`, `MessageAttachment` and `ScriptDecision` cannot be imported from either module;
your script only receives them.

The [compatibility policy](compatibility.md) covers everything on this page.
The classes have a few more members, which are internal: they keep working, but new code should not use them.
[Test helpers](client-testing.md) and [hooks](python-hooks.md) have their own pages.
"""

_TESTING = """\
# Python test helpers

`mtaq.client.testing` runs consumer scripts in unit tests, without a relay or a broker.
Use [`run_handler`](#run_handler) for a `handle` function,
and [`run_script`](#run_script) for a script with its own loop:

```python
from mtaq.client.testing import run_handler


def handle(message):
    message.subject = "[EXTERNAL] " + message.subject


def test_subject_is_tagged():
    (result,) = run_handler(handle, b"To: ann@example.org\\nSubject: Hi\\n\\nHello")
    assert (result.outcome, result.message.subject) == ("deliver", "[EXTERNAL] Hi")
```

[Running and testing scripts](../guide/running-scripts.md) has more examples.
`Message` on this page is the client's [`Message`](client.md#message).
"""

_HOOKS = """\
# Python hooks

`mtaq.hooks` has the arguments and return values of `python://` [hooks and pipeline steps](../guide/hooks.md),
which run during the SMTP session.
A hook defines any of these three methods, as plain or `async` functions:

```python
from mtaq.hooks import Decision, Message, Recipient, Sender, accept, defer, reject


class Rules:
    def sender(self, sender: Sender) -> Decision:
        return accept() if sender.client.secure else defer("use STARTTLS")

    def recipient(self, recipient: Recipient) -> Decision:
        return reject("no such mailbox", status="5.1.1") if recipient.recipient.startswith("old@") else accept()

    def message(self, message: Message) -> None:
        message["tags"] = ["checked"]
```

Instead of a [`Decision`](#decision), a method may return `None` or `True` to accept, or `False` to reject.
If it raises an exception, the client gets a temporary failure and retries later.
"""

PAGES = {
    "client.md": Page(
        client,
        _CLIENT,
        first=(
            "Message", "ScriptMessage", "HeaderView", "MessageAttachment", "ScriptDecision", "connect",
            "address_from_environment", "Queues", "Consumption", "BatchConsumption", "MessageBatch", "DeliveryResult",
            "MtaqError", "BadMessage", "ConfigError", "BrokerError", "BrokerUnavailable", "QueueFull",
            "UnconfirmedPublish", "TooLarge", "StoreError",
        ),
        unexported=(ScriptMessage, HeaderView, MessageAttachment, ScriptDecision),
    ),
    "client-testing.md": Page(
        testing, _TESTING, first=("run_handler", "HandledMessage", "run_script", "PublishedMessage", "make_messages")
    ),
    "python-hooks.md": Page(
        hooks, _HOOKS, first=("Sender", "Recipient", "Client", "Message", "accept", "reject", "defer", "drop")
    ),
}  # fmt: skip
"""By file name in ``docs/reference/``."""
