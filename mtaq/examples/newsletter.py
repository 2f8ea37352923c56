"""Send a personalised message to everyone in a CSV file.

Every row is checked and rendered before the first message is queued. A second run within ``idempotency-ttl`` delivers
only the messages that are new or have changed, so it is safe to repeat an interrupted run.
"""

from __future__ import annotations

import argparse
import asyncio
import codecs
import hashlib
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import orjson

from mtaq.client import BadMessage, address_from_environment, connect
from mtaq.examples.people import Person, read_rows
from mtaq.model.outbox import decode_outbox
from mtaq.model.text_file import decode
from mtaq.model.times import utc_now
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.protocols.tables.columns import TableError
from mtaq.templating.mailboxes import fold_addresses
from mtaq.templating.render import check_bcc, check_template

#: Messages that wait for their confirms at the same time.
MAX_UNCONFIRMED = 500
MAX_UNCONFIRMED_BYTES = 32 << 20

_has_decimal_comma = re.compile(r"[+-]?[0-9.]+,[0-9]{1,2}").fullmatch
_may_have_thousands_dot = re.compile(r"[+-]?[1-9][0-9]{0,2}\.[0-9]{3}").fullmatch


class Mailing:
    """Combines a message template with the rows of a mailing list."""

    def __init__(self, template: dict[str, Any], name: str, campaign: str | None) -> None:
        self._template = template
        self._name = name
        self._campaign = campaign
        source = orjson.dumps(template, option=orjson.OPT_SORT_KEYS)
        self._digest = hashlib.sha256(source).digest()
        self._variables = sorted(set(re.findall(r"\$(\w+(?:-[^\W\d_]\w*)*)", unquote(source.decode()))))
        self._comma_columns: set[str] = set()
        self._dotted_numbers: dict[str, tuple[int, str]] = {}
        self.skipped = Counter[str]()

    def personalise(self, row: Mapping[str, Any]) -> dict[str, Any]:
        """Return the per-recipient message properties for a CSV row.

        Column names are matched to template variables case-insensitively.
        """
        columns = {_normalize(name): cell for name, cell in row.items()}
        used_variables = {
            name: row.get(name, columns[_normalize(name)]) for name in self._variables if _normalize(name) in columns
        }
        version = hashlib.sha256(self._digest + orjson.dumps(used_variables)).hexdigest()[:16]
        return {
            "recipient": row["email"],
            "data": {**(self._template.get("data") or {}), **row, **used_variables},
            "idempotency-key": f"{self._campaign or f'{self._name} {version}'} {row['email']}",
        }

    def check(self, people: Iterable[Person]) -> Iterator[dict[str, Any]]:
        """Validate each row and yield its message properties. Raises ``TableError`` for an undeliverable row."""
        addresses: set[str] = set()
        for line, row in people:
            if not row["email"] or row["email"].lower() in addresses:
                self.skipped["with a repeated address" if row["email"] else "without an address"] += 1
                continue
            part = self.personalise(row)
            try:
                parse_mailbox(row["email"], strict=False, smtputf8=True)
            except ValueError as error:
                raise TableError(line, f"{row['email']!r} is not an address: {error}") from None
            try:
                message = decode_outbox(orjson.dumps(self._template | part))
                # CSS inlining is slow and does not depend on the row, so it is tried only once.
                check_template(replace(message, inline_css=False) if addresses else message, now=utc_now())
                check_bcc(message, fold_addresses([message.recipient]), now=utc_now())
            except BadMessage as error:
                raise TableError(line, str(error)) from None
            self._check_numbers(line, part["data"])
            addresses.add(row["email"].lower())
            yield part

    def _check_numbers(self, line: int, data: Mapping[str, Any]) -> None:
        """Reject ``1.200`` in a column with decimal commas, since a template would read it as 1.2."""
        for name in self._variables:
            if not isinstance(cell := data.get(name), str):
                continue
            if _has_decimal_comma(cell):
                self._comma_columns.add(name)
            elif _may_have_thousands_dot(cell):
                self._dotted_numbers.setdefault(name, (line, cell))
            if name in self._comma_columns and name in self._dotted_numbers:
                line, cell = self._dotted_numbers[name]
                raise TableError(
                    line, f"{name}: {cell} is ambiguous in a column that uses decimal commas; write {cell},00"
                )


def _normalize(name: str) -> str:
    return re.sub(r"[-\s]", "_", name.casefold())


def read_template(file: Path) -> dict[str, Any]:
    """Return the JSON object in *file*, or exit."""
    try:
        template = orjson.loads(decode(file.read_bytes()))
        orjson.dumps(template)  # fails if it is nested too deeply
    except (ValueError, TypeError) as error:
        sys.exit(f"{file}: invalid JSON: {error}")
    if not isinstance(template, dict) or not isinstance(template.get("data") or {}, dict):
        sys.exit(f"{file}: the template and its data must be JSON objects")
    return template


async def queue_all(template: dict[str, Any], parts: Iterator[dict[str, Any]], address: str, outbox: str) -> None:
    """Queue a copy of the template with each recipient's properties. The delivery worker renders it."""
    count, batch_size = 0, min(MAX_UNCONFIRMED, 1 + MAX_UNCONFIRMED_BYTES // len(orjson.dumps(template)))
    async with connect(address) as queues:
        while batch := list(islice(parts, batch_size)):
            await asyncio.gather(*(queues.publish(outbox, template | part) for part in batch))
            count += len(batch)
            print(f"{count} in the outbox", flush=True)


async def send(
    template: dict[str, Any], campaign: str, people: Iterator[dict[str, Any]], address: str, outbox: str
) -> None:
    """Queue one message per person, at most once per *campaign*. The list is not validated first."""
    parts = (
        {"recipient": row["email"], "data": row, "idempotency-key": f"{campaign} {row['email']}"} for row in people
    )
    await queue_all(template, parts, address, outbox)


def encoding_name(text: str) -> str:
    """Validate the ``--encoding`` argument."""
    try:
        b" ".decode(text, "replace")
    except LookupError:
        raise argparse.ArgumentTypeError(f"unknown encoding {text!r}") from None
    return codecs.lookup(text).name


def main() -> None:
    """Validate the whole mailing list, then queue a message for each recipient."""
    parser = argparse.ArgumentParser(description="Send a personalised message to everyone in a CSV file.")
    parser.add_argument("template", type=Path, help="an outbox message in JSON, without recipient")
    parser.add_argument("people", type=Path, help="a CSV file with a header and an email column")
    parser.add_argument("--encoding", type=encoding_name, help="encoding of a non-Unicode CSV file, such as cp1250")
    parser.add_argument("--campaign", help="deliver once per address under this name, even if the message changes")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--outbox", default="outbox", help="queue to publish to (default: %(default)s)")
    args = parser.parse_args()
    template, warnings = read_template(args.template), list[str]()
    mailing = Mailing(template, args.template.stem, args.campaign)
    with tempfile.TemporaryFile() as validated_file:  # what is sent is exactly what was checked
        try:
            for part in mailing.check(read_rows(args.people, args.encoding, warnings)):
                validated_file.write(orjson.dumps(part) + b"\n")
        except TableError as error:
            sys.exit(f"{args.people}: line {error.line}: {error}; nothing was sent")
        if not validated_file.tell():
            sys.exit(f"{args.people}: no row has an address; nothing was sent")
        for warning in (*warnings, *(f"rows skipped {reason}: {count}" for reason, count in mailing.skipped.items())):
            print(f"{args.people}: {warning}", file=sys.stderr)
        validated_file.seek(0)
        asyncio.run(
            queue_all(
                template, map(orjson.loads, validated_file), args.address or address_from_environment(), args.outbox
            )
        )
    print("Messages that repeat an earlier run within idempotency-ttl are not delivered again.")


if __name__ == "__main__":
    main()
