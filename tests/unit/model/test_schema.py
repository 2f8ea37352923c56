"""The published JSON schemas agree with the codec."""

from __future__ import annotations

import json
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft202012Validator
from reference.forms import Property
from reference.schema import ATTEMPT, CATEGORIES, OUTBOX, RESULT, TABLES, MessageKind, schema

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult, PeerInfo, result_from_reply
from mtaq.deliver.classify import build_outcome
from mtaq.deliver.delays.schedule import Schedule
from mtaq.model.codec import CONTENT_PROPERTIES, STORED_PROPERTIES
from mtaq.model.errors import BadMessage
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import decode_outbox, encode_outbox, encode_result
from mtaq.model.reply import Reply
from mtaq.model.stored_key import StoredKey, parse_key
from mtaq.protocols.mime.extract import extracted
from mtaq.protocols.reports import categories

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
TEXT = b"From: ada@example.org\r\nTo: grace@example.com\r\nSubject: hello\r\n\r\nit works\r\n"
PUBLISHED = Path(__file__).parents[3] / "docs" / "schema"


def validator(kind: MessageKind) -> Draft202012Validator:
    return Draft202012Validator(json.loads((PUBLISHED / f"{kind}.json").read_text(encoding="utf-8")))


def problems(kind: MessageKind, message: object) -> list[str]:
    return [f"{error.json_path}: {error.message}" for error in validator(kind).iter_errors(message)]


def result_of(attempt_result: AttemptResult, *, attempts: int = 0) -> dict[str, Any]:
    """Return the result that delivery produces for *attempt_result*."""
    message = OutboxMessage(properties={}, envelope="", recipient="grace@example.com", content=b"", attempts=attempts)
    schedule = Schedule("attempt", NOON, NOON + timedelta(days=1))
    outcome = build_outcome(
        attempt_result, message, schedule, duration_ms=183, now=NOON, options=DeliverOptions(), rng=random.Random(1)
    )
    return dict(outcome.result)


# Without ``authentication``: the tables do not mention it.
FULL_RESULT = result_of(
    result_from_reply(
        "message",
        Reply(450, "4.7.1", ("greylisted",)),
        PeerInfo(
            host="mx.example.com", mta="mx.example.com", source="192.0.2.10", destination="203.0.113.25",
            cipher={"name": "TLS_AES_256_GCM_SHA384", "version": "TLSv1.3", "bits": 256},
            certificate={"verified": True, "subject": "CN=mx", "issuer": "CN=ca", "notafter": "2026-12-31 23:59:59"},
            tls_policy="verified", messages=1, sent_connection=512, sent_data=74, dsn=True,
        ),
    ),
    attempts=1,
)  # fmt: skip

FULL_OUTBOX: dict[str, Any] = {
    "list": "news",
    "feedback": False,
    "dkim": [
        {
            "domain": "example.org",
            "selector": "s1",
            "key": "PEM",
            "headers": ["Feedback-ID"],
            "expire": 86400,
            "canonicalization": "relaxed/simple",
            "protocols": ["dkim", "arc"],
            "oversign": ["subject"],
        },
        {"domain": "example.org", "selector": "s2", "key": "PEM", "expire": "2036-01-01 00:00:00", "oversign": True},
    ],
    "recipient": "grace@example.com",
    "envelope": "",
    "message-id": "anything",
    "mime": "Subject: hello\n\nit works\n",
    "ips": ["192.0.2.10"],
    "nextattempt": {"time": "2026-03-01 12:00:00"},
    "delayed": "2026-03-01T12:00:00.5+01:00",
    "maxdelivertime": "2026-03-02T12:00:00Z",
    "maxattempts": 0,
    "retries": [60, 600],
    "priority": 3,
    "smarthost": {"hostname": "relay.example.net", "port": 2525},
    "security": "required",
    "queues": {"results": "mine", "success": None, "dsn": "outbox"},
    "idempotency-key": "invoice 4711",
    "idempotency-scope": "shop",
    "mtaq:notes": ["checked"],
    "mtaq:notice": 1,
    "headers": {"remove": "X-A", "replace": {"X-B": "b"}, "prepend": {"X-C": ["c", "d"]}, "append": {"X-E": "e"}},
    "keepmime": True,
    "body": "8bitmime",
    "smtputf8": False,
    "requiretls": True,
    "pool": "bulk",
    "route": "news",
    "tags": ["spring"],
    "dsn": {"notify": "SUCCESS,FAILURE", "ret": "HDRS", "orcpt": "rfc822;grace@example.com", "envid": "q-1"},
    "connection": {"local-ip": "192.0.2.10"},
    "seen": "2026-03-01 11:00:00",
    "results": [result_of(AttemptResult(state="dns", result="timeout", description="silence"))],
    "data": {},
    "inlinecss": False,
    "order": {"number": 4711},
}


@pytest.mark.parametrize("kind", TABLES)
def test_published_schemas_are_valid_and_current(kind: MessageKind) -> None:
    published = json.loads((PUBLISHED / f"{kind}.json").read_text(encoding="utf-8"))
    Draft202012Validator.check_schema(published)
    assert published == schema(kind)


def test_result_schema_lists_every_property_that_delivery_writes() -> None:
    properties = json.loads(
        encode_result(
            decode_outbox(json.dumps(FULL_OUTBOX).encode()),
            [FULL_RESULT],
            extracted(TEXT + b"Cc: x@example.com\r\nDate: now\r\n", "ada@example.org", "grace@example.com"),
        )
    )
    del properties["order"], properties["connection"]["local-ip"]
    assert undescribed(RESULT, properties) == []
    assert {row.name for row in ATTEMPT} >= set(FULL_RESULT)


def test_published_categories_match_classification_rules() -> None:
    rules = (*categories._PRIMARY_RULES, *categories._FALLBACK_RULES, *categories._STATUS_CATEGORIES)
    selected = {word for word, _ in rules}
    assert selected | {"other"} == set(CATEGORIES)


def test_results_preserve_message_properties() -> None:
    body = json.loads(encode_result(decode_outbox(json.dumps(FULL_OUTBOX).encode()), [FULL_RESULT], None))
    for name in ("tags", "pool", "dsn", "smarthost", "queues", "order"):
        assert body[name] == FULL_OUTBOX[name]


def undescribed(rows: tuple[Property, ...], message: dict[str, Any], at: str = "") -> list[str]:
    known = {row.name: row for row in rows}
    missing: list[str] = []
    for name, value in message.items():
        if name not in known:
            missing.append(at + name)
            continue
        for below in value if isinstance(value, list) else [value]:
            if isinstance(below, dict) and known[name].properties:
                missing += undescribed(known[name].properties, below, f"{at}{name}.")
    return missing


def test_message_with_every_property_is_valid_and_round_trips() -> None:
    assert {row.name for row in OUTBOX} <= {*FULL_OUTBOX, "mtaq:decision", *CONTENT_PROPERTIES, *STORED_PROPERTIES}
    assert problems("outbox", FULL_OUTBOX) == []
    message = decode_outbox(json.dumps(FULL_OUTBOX).encode())
    again = json.loads(encode_outbox(message, {"seen": "2026-03-01 12:00:00"}))
    assert problems("outbox", again) == []


def test_json_property_named_key_is_not_a_message_store_key_if_content_is_inline() -> None:
    message = decode_outbox(json.dumps({"recipient": "bob@example.com", "mime": TEXT.decode(), "key": 4711}).encode())
    assert (message.key, message.content) == (None, TEXT)
    assert json.loads(encode_outbox(message, {}))["key"] == 4711
    assert json.loads(encode_result(message, [FULL_RESULT], None))["key"] == 4711


def test_message_with_stored_content_is_valid_and_round_trips() -> None:
    key = str(StoredKey("0" * 32, 2, 7, 9_000_000, "a" * 64))
    full = {name: value for name, value in FULL_OUTBOX.items() if name not in ("mime", "data", "inlinecss")}
    full |= {"key": key, "mime-header": "Subject: film\r\n\r\n", "keepmime": True}
    assert problems("outbox", full) == []
    message = decode_outbox(json.dumps(full).encode())
    assert (message.key, message.content) == (parse_key(key), b"Subject: film\r\n\r\n")
    again = json.loads(encode_outbox(message, {"seen": "2026-03-01 12:00:00"}))
    assert problems("outbox", again) == []
    assert {name: again[name] for name in ("key", "mime-header")} == {
        name: full[name] for name in ("key", "mime-header")
    }
    assert json.loads(encode_result(message, [FULL_RESULT], None))["key"] == key


@pytest.mark.parametrize("keep", [True, False])
def test_results_are_valid_with_and_without_content(keep: bool) -> None:
    message = decode_outbox(json.dumps(FULL_OUTBOX | {"keepmime": keep}).encode())
    results = [*FULL_OUTBOX["results"], FULL_RESULT]
    body = json.loads(encode_result(message, results, extracted(TEXT, "", "grace@example.com")))
    assert problems("result", body) == []
    assert ("mime" in body) is keep


WRONG_DKIM: list[dict[str, Any]] = [
    {"domain": True}, {"selector": ""}, {"key": None}, {"headers": [{}]}, {"headers": ["a b"]}, {"headers": ["a;"]},
    {"expire": 0}, {"expire": "soon"}, {"expire": True}, {"canonicalization": "relaxed"},
    {"protocols": ["spf"]}, {"protocols": "spf"}, {"oversign": {"a": 1}}, {"oversign": [{}]},
]  # fmt: skip


@pytest.mark.parametrize(
    "changes",
    [
        {"recipient": None}, {"recipient": ""}, {"recipient": 1}, {"envelope": ["a", "b"]}, {"mime": None}, {"mime": 5},
        {"mime": None, "mime-base64": 5}, {"nextattempt": "soon"}, {"nextattempt": {"time": "soon"}},
        {"delayed": 60}, {"maxdelivertime": "1 day"}, {"maxattempts": -1}, {"maxattempts": True}, {"retries": "never"},
        {"retries": [-1]}, {"retries": 6.5}, {"priority": "high"}, {"security": "tls"}, {"queues": "results"},
        {"queues": {"results": ""}}, {"queues": {"retry": "amq.direct"}}, {"headers": "x"}, {"keepmime": "maybe"},
        {"headers": {"prepend": "x"}}, {"headers": {"replace": {"X": {}}}}, {"headers": {"append": {"X": [["y"]]}}},
        {"body": "9bit"}, {"smtputf8": 2}, {"connection": "x"}, {"seen": "never"}, {"results": "x"}, {"ips": [1]},
        {"message-id": True}, {"dkim": "key"}, {"dkim": [[]]}, {"dkim": {"domain": "a.test", "selector": "s"}},
        {"data": "Ada"}, {"inlinecss": "maybe"},
        *({"dkim": {"domain": "a.test", "selector": "s", "key": "k"} | wrong} for wrong in WRONG_DKIM),
    ],
    ids=json.dumps,
)  # fmt: skip
def test_schema_and_codec_reject_same_messages(changes: dict[str, Any]) -> None:
    message = {"recipient": "a@example.com", "mime": "x"} | changes
    assert problems("outbox", message) != []
    with pytest.raises(BadMessage):
        decode_outbox(json.dumps(message).encode())


@pytest.mark.parametrize("name", [row.name for row in OUTBOX if not row.required])
def test_null_optional_property_counts_as_absent(name: str) -> None:
    message = {"recipient": "a@example.com", "mime": "x", "mime-base64": "eA=="} | {name: None}
    assert problems("outbox", message) == []
    decode_outbox(json.dumps(message).encode())
