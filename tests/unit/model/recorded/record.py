"""Record the queue messages of a release: run ``PYTHONPATH=. python PATH/record.py 0.3.0`` in a checkout of it.

The first messages come from the release's own commands on an embedded queue, and the others from ``steps.py``. That
file imports modules by name, so take both files from the commit that added the recording. 0.3.0 also repeats each
recorded step on the messages of 0.2.0, as it would after an upgrade.
"""

from __future__ import annotations

import asyncio
import json
import smtplib
import subprocess
import sys
import tempfile
from dataclasses import asdict, replace
from pathlib import Path

from mtaq.client import connect
from tests.support import delivery
from tests.support.instance import Relay

RELEASE = sys.argv[1]
IS_0_2 = RELEASE == "0.2.0"
if IS_0_2:
    delivery.DeliveryHarness, delivery.set_rules = delivery.World, delivery.set_entries
    delivery.FakeQueues.dispatch = delivery.FakeQueues.hand_out

from steps import OTHER_HOSTS_IP, STEPS, Queued, read  # noqa: E402

MAIL = "From: ada@example.org\r\nTo: bob@example.com\r\nSubject: hi\r\n\r\nhello\r\n"
PLAIN = {"envelope": "ada@example.org", "recipient": "bob@example.com", "mime": MAIL}

#: Each line starts with a first message. ``step:queue`` continues with the message that went to that queue.
STORIES = """
received > forward > deliver:success > forward > deliver > requeue
received > forward > deliver:success > script retry
received > forward > deliver without result queue > requeue
received > forward > defer:outbox > deliver
received > forward > defer:outbox > deliver next day
received > forward > defer:outbox > deliver next month
received > forward > defer:outbox > flush > reject:failure > script retry
received > forward > defer:outbox > flush > reject:failure > script gives up > requeue
received > forward > defer:outbox > import > deliver next day
received > forward > defer:outbox > move
received > forward > defer without delay queue:dead > requeue > deliver next day
received > forward > hold > deliver next month
received > forward > hold > throttle > deliver
received > forward > hold > contest
received > forward > pause automatically > deliver next month
received > forward > throttle > flush > deliver
received > forward > contest > deliver
received > forward with delay > deliver
received > forward scheduled > deliver > deliver next day
received > forward from other host > reroute > deliver
received > forward invalid > deliver > requeue
received > forward invalid > deliver > resend
received > forward with dsn > reject:outbox > reject:dead > requeue
received > script retry > script retry > forward > deliver
received > script retry next century > script wait
received > script gives up > requeue > forward
received > script dies > script dies > forward
received > import > forward > deliver
injected > deliver
sent > deliver
cancelled > deliver
foreign > defer:outbox > deliver next day
foreign > hold > deliver
foreign > forward
not json > deliver > requeue
not json > script gives up
"""
#: Every header at once, but for those that would end or delay the message, and a publisher's own.
EVERY_HEADER = {
    "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "script": "1000-2000",
    "redelivered": True, "imported": "0123", "arrived": 4711, "forward": True, "outcome": "failed", "reason": "why",
    "queue": "inbox", "idempotency-owner": "key:00:11", "idempotency-exact-owner": "key:00:11",
    "parked-until": "2026-01-02 03:00:00", "parked-reason": "full", "parked-site": "mx.example.com",
    "parked-source": "127.0.0.1", "parked-route": "main", "parked-line": "abcd", "parked-times": 2,
    "parked-seen": "2026-01-02 02:00:00", "parked-grace": "2026-01-02 04:00:00", "rerouted-hosts": "3,4",
    "rerouted-blocked": True, "rerouted-unrecorded": True, "tries": 1, "due": 1, "origin": "first", "crashes": 1,
    "x-own": "kept?",
}  # fmt: skip
EVERY_STEP = [
    "deliver", "defer", "reject", "hold", "throttle", "contest", "forward", "script retry", "script gives up",
    "script dies", "requeue", "resend", "flush", "move", "import",
]  # fmt: skip


async def take(address, queue):
    """Return the last message in *queue*."""
    found = []
    async with connect(address) as queues:
        await queues._broker.scan(queue, lambda message: found.append(Queued.from_published(queue, message)))
    return found[-1]


async def create_first_messages(directory):
    address = f"embedded://{directory}/queue"
    relay = Relay(directory, address, **{"verb" if IS_0_2 else "command": "receive"})

    def run(*arguments, text=""):
        command = [sys.executable, "-m", "mtaq", *arguments, "--config", relay.configuration]
        subprocess.run(command, input=text, text=True, check=True)

    relay.start()
    try:
        relay.wait_ready()
        with smtplib.SMTP("127.0.0.1", relay.port, "client.test") as client:
            client.sendmail(PLAIN["envelope"], PLAIN["recipient"], MAIL)
        first = {"received": await take(address, "inbox")}
        run("inject", "-", text=json.dumps(PLAIN))
        first["injected"] = await take(address, "outbox")
        if not IS_0_2:  # which kept cancellations only in its database
            run("cancel", "--id", first["injected"].correlation_id)
            first["cancelled"] = await take(address, "outbox")
        async with connect(address) as queues:
            await queues.send(MAIL)
        first["sent"] = await take(address, "outbox")
    finally:
        relay.cleanup()
    body = json.dumps(PLAIN | {"idempotency-key": "once"}).encode()
    first["foreign"] = Queued("outbox", body, headers={"x-own": "kept?"})
    first["not json"] = Queued("outbox", b"<mail/>", publish_id="order-1")
    return first


def add_unusual_headers(messages, stories):
    """Add messages that no program would publish, to find out which headers survive each step."""
    base = replace(messages["injected"], headers=EVERY_HEADER, priority=7)
    wrong_types = {name: 7 if isinstance(value, str) else "7" for name, value in EVERY_HEADER.items()}
    scheduled = PLAIN | {"nextattempt": {"time": "2026-01-02 15:00:00"}}
    variants = {
        "every header": (base, EVERY_STEP),
        "wrong types": (replace(base, headers=wrong_types | {"cancelled-by": 7}), EVERY_STEP),
        "zeros": (replace(base, headers=dict.fromkeys([*EVERY_HEADER, "cancelled-by"], 0)), EVERY_STEP),
        "every header, cancelled": (replace(base, headers=EVERY_HEADER | {"cancelled-by": "1 bounce"}), EVERY_STEP[5:]),
        "every header, not due": (replace(base, headers=EVERY_HEADER | {"due": 2**43}), ["script wait"]),
        "every header, invalid": (replace(base, body=b"{}"), ["deliver"]),
        "every header, other host": (
            replace(base, body=json.dumps(PLAIN | {"ips": [OTHER_HOSTS_IP]}).encode()), ["reroute"]),
        "every header, scheduled": (
            replace(base, body=json.dumps(scheduled).encode(),
                    headers=EVERY_HEADER | {"forward": False, "parked-grace": "2026-01-01 00:00:00"}), ["deliver"]),
    }  # fmt: skip
    for name, (message, steps) in variants.items():
        messages[name] = message
        stories += [[name, step] for step in steps]


def add_older_messages(messages, stories):
    for line in map(json.loads, Path(__file__).with_name("0.2.0.jsonl").read_text().splitlines()):
        if "step" in line:
            stories.append([f"({line['from']}) of 0.2.0", line["step"]])
        else:
            messages[f"({line['name']}) of 0.2.0"] = Queued.from_record(line)


def describe(name, message):
    line = {"name": name, "message": asdict(message) | {"body": message.body.decode()}, "meaning": read(message)}
    if IS_0_2:
        from mtaq.deliver.intake import journal_key

        return line | {"journal-key": journal_key(message).hex()}
    from mtaq.model.copies import identify_body

    identity = identify_body(message.publish_id, message.body)
    return line | {"journal-key": identity.key.hex(), "copy-id": identity.id}


async def main():
    with tempfile.TemporaryDirectory() as directory:
        messages = await create_first_messages(Path(directory))
    stories = [line.split(" > ") for line in STORIES.strip().splitlines()]
    if IS_0_2:
        stories = [story for story in stories if {"cancelled", "resend", "script dies"}.isdisjoint(story)]
    else:
        add_unusual_headers(messages, stories)
        add_older_messages(messages, stories)
    transitions = {}
    for name, *steps in stories:
        for step, _, queue in (text.partition(":") for text in steps):
            if (name, step) not in transitions:
                async with asyncio.timeout(20):
                    published = await STEPS[step](messages[name])
                names = transitions[name, step] = [f"{name} > {step}:{message.queue}" for message in published]
                messages |= dict(zip(names, published, strict=True))
            name = f"{name} > {step}:{queue}" if queue else next(iter(transitions[name, step]), "")
    lines = [describe(name, message) for name, message in messages.items()]
    lines += [{"from": name, "step": step, "to": names} for (name, step), names in transitions.items()]
    Path(__file__).with_name(f"{RELEASE}.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))


asyncio.run(main())
