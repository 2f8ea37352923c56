"""Your consumer script: every received message passes through here before it is delivered.

Apply changes with: kubectl apply --kustomize docker/kubernetes
See docs/guide/consumers.md for what a script can do.
"""

from mtaq.client import Message


def handle(message: Message) -> None:
    """Inspect, change or reject a message. Returning delivers it."""
    # message["headers"] = {"prepend": {"X-Passed-On": "yes"}}
    print(f"{message.get('message-id', '')}: to <{message.recipient}>", flush=True)
