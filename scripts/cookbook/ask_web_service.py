"""Ask the web service at POLICY_URL whether to deliver each message. Run it with several --workers."""

import json
import os
from urllib.request import Request, urlopen

from mtaq.client import Message

POLICY_URL = os.environ["POLICY_URL"]


def handle(message: Message) -> None:
    query = json.dumps({"from": message.envelope, "to": message.recipient, "text": message.text})
    with urlopen(Request(POLICY_URL, query.encode(), {"Content-Type": "application/json"}), timeout=10) as response:
        if not json.load(response)["allow"]:
            message.reject("Rejected by our mail policy")
