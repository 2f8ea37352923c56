"""The public API for ``python://`` hooks and pipeline steps."""

from mtaq.hooks.objects import HookClient as Client
from mtaq.hooks.objects import HookMessage as Message
from mtaq.hooks.objects import Recipient, Sender
from mtaq.model.decision import Decision, accept, defer, drop, reject

__all__ = ["Client", "Decision", "Message", "Recipient", "Sender", "accept", "defer", "drop", "reject"]
