"""Delivery workers record which stored content is finished, for ``storage-max-size``."""

from __future__ import annotations

from pathlib import Path

from mtaq.client.sync import connect
from mtaq.storage.content.directory import DirectoryBackend
from mtaq.storage.content.lifetime import KeepReason, group_entries
from tests.integration.store.test_large_messages import large_message, send, start_relay
from tests.support.instance import Sink, wait_until


def test_content_is_finished_only_when_every_copy_has_a_final_outcome(tmp_path: Path):
    expected = {
        "delivered": None,
        "rejected": None,
        "discarded": None,
        "later": KeepReason.UNFINISHED,
        "scheduled": KeepReason.UNFINISHED,
        "copied": KeepReason.UNFINISHED,
        "held": KeepReason.UNFINISHED,
        "dropped": KeepReason.UNFINISHED,
        "kept": KeepReason.IN_RESULT,
        "edited": None,
        "replaced": None,
        "edited-later": KeepReason.UNFINISHED,
        "edited-held": KeepReason.UNFINISHED,
        "edited-copied": KeepReason.UNFINISHED,
    }
    sink = Sink(tmp_path, "--rule", "rcpt to=*later@*: 450 4.2.2 Full", "--rule", "rcpt to=rejected@*: 550 5.1.1 No")
    sink.start()
    options = {"storage_threshold": "10KB", "storage_max_size": "1GB", "retry_interval": 600, "log_level": "debug"}
    relay = start_relay(tmp_path, sink, **options)
    try:
        for case in expected:
            send(relay, large_message(20_000), f"{case}@example.com", "bob@example.com")
        cases_by_name = {}
        with connect(str(relay.options["rabbitmq-address"]), storage=str(relay.options["storage-address"])) as queues:
            for number, message in enumerate(queues.consume("inbox"), 1):
                with message:
                    if (case := message["recipient"].partition("@")[0]) != "bob":
                        cases_by_name[message["key"][:32]] = case
                    if case == "edited-copied":
                        queues.publish("outbox", dict(message) | {"recipient": "later@example.com"})
                    if case.startswith("edited"):
                        message.append("Sent by Example Ltd")
                    if case == "replaced":
                        message.content = b"Subject: too large\r\n\r\n"
                    elif case == "copied":
                        message.bcc("later@example.com")
                    elif case == "scheduled":
                        message["delayed"] = "2999-01-01 00:00:00"
                    elif case == "kept":
                        message["keepmime"] = True
                    elif case == "held":
                        message.bcc("ann@example.com")
                        message.hold("review")
                    elif case == "edited-held":
                        message.hold("review")
                    elif case == "discarded":
                        message.discard()
                    if case not in ("held", "edited-held", "discarded", "dropped"):
                        message.forward("outbox")
                if number == 2 * len(expected):
                    break
        counts = {"delivery.delivered": 21, "delivery.deferred": 4, "message.held": 2, "message.discarded": 1}

        def count_events(name: str) -> int:
            return sum(event["forward_path"] != "ada@example.org" for event in relay.events(name))  # except bounces

        wait_until(lambda: {name: count_events(name) for name in counts} == counts, "all outcomes")
        wait_until(lambda: relay.events("delivery.failed"), "the rejection")
        wait_until(lambda: relay.events("delivery.parked"), "the scheduled copy")
        assert relay.stop() == 0
        entries = group_entries(DirectoryBackend(str(tmp_path / "store"), 1).list_objects())
        obstacles = {entry.name: entry.find_early_obstacle() for entry in entries}
        assert {case: obstacles[name] for name, case in cases_by_name.items()} == expected
    finally:
        relay.cleanup()
        sink.cleanup()
