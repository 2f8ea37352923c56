# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Keep the recipients of a combined transaction out of each other's results.

A result and its transcript reach scripts, bounces and console users who may only see one recipient's domain.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence

from mtaq.deliver.attempt_result import AttemptResult, PeerInfo
from mtaq.model.address import Address
from mtaq.model.records import replace
from mtaq.telemetry.transcript import NOTE, RECEIVED, SENT, Chunk

#: Replaces the address of another recipient in a reply.
OTHER_RECIPIENT = "[another recipient]"


def separate_results(
    results: Sequence[AttemptResult],
    recipients: Sequence[Address],
    transcript: Sequence[Chunk],
    start: int,
    *,
    is_lmtp: bool = False,
) -> list[AttemptResult]:
    """Return each recipient's result with all references to the other recipients removed.

    Args:
        transcript: The transcript of the connection, in which the transaction begins at index *start*.
    """
    addresses = [str(recipient).lower() for recipient in recipients]
    lines = _assign_lines_to_recipients(transcript[start:], is_lmtp)
    redactor = _Redactor(addresses)
    started_at = lines[0][1][0] if lines else 0.0
    shared_chunks: list[Chunk] = [*transcript[:start], (started_at, NOTE, f"one of {len(recipients)} recipients")]
    positions_by_owner: dict[int | None, list[int]] = {}
    for position, (owner, _) in enumerate(lines):
        positions_by_owner.setdefault(owner, []).append(position)
    needs_redaction = any(_has_remote_address(chunk) for _, chunk in lines)  # most servers' replies have none
    separated_results = []
    for index, (result, address) in enumerate(zip(results, addresses, strict=True)):
        positions = sorted(positions_by_owner.get(None, []) + positions_by_owner.get(index, []))
        chunks = [lines[position][1] for position in positions]
        if needs_redaction:
            chunks = [redactor.redact_chunk(chunk, address) for chunk in chunks]
        peer = None if result.peer is None else PeerInfo(*result.peer[:-1], transcript=shared_chunks + chunks)
        separated_results.append(replace(result, description=redactor.redact(result.description, address), peer=peer))
    return separated_results


def _has_remote_address(chunk: Chunk) -> bool:
    """Return whether a reply or a note may contain an address."""
    _, direction, data = chunk
    return direction != SENT and (data.find(b"@") >= 0 if isinstance(data, bytes) else "@" in data)


def _assign_lines_to_recipients(chunks: Sequence[Chunk], is_lmtp: bool) -> list[tuple[int | None, Chunk]]:
    """Split a transcript into lines, and pair each RCPT command or reply with the index of its recipient.

    In LMTP, each accepted recipient also has its own reply to the content.
    """
    lines: list[tuple[int | None, Chunk]] = []
    unanswered_commands: deque[int | None] = deque()
    accepted_recipients: deque[int] = deque()
    recipient_count, partial_line = 0, b""
    for chunk in chunks:
        at, direction, data = chunk
        if not isinstance(data, bytes):
            lines.append((None, chunk))
        elif direction == SENT:
            for line in data.splitlines(keepends=True):
                is_rcpt = line.startswith(b"RCPT ")
                unanswered_commands.append(recipient_count if is_rcpt else None)
                recipient_count += is_rcpt
                lines.append((unanswered_commands[-1], (at, SENT, line)))
        else:
            *complete_lines, partial_line = (partial_line + data).split(b"\n")
            for line in complete_lines:
                if is_lmtp and not unanswered_commands and accepted_recipients and not line.startswith(b"421"):
                    owners: deque[int] | deque[int | None] = accepted_recipients
                else:
                    owners = unanswered_commands
                lines.append((owners[0] if owners else None, (at, RECEIVED, line + b"\n")))
                if owners and line[3:4] != b"-":
                    owner = owners.popleft()
                    if owners is unanswered_commands and owner is not None and line.startswith(b"2"):
                        accepted_recipients.append(owner)
    return lines


class _Redactor:
    """Redacts recipient addresses in a server's replies. The addresses must be given in lower case."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = sorted(addresses, key=len, reverse=True)  # one address may contain another
        self._patterns: dict[str, re.Pattern[str] | None] = {}

    def redact(self, text: str, own_address: str) -> str:
        """Redact every recipient address in *text* except *own_address*."""
        if "@" not in text:
            return text
        if text not in self._patterns:
            lowercase_text = text.lower()
            mentioned_addresses = [re.escape(address) for address in self._addresses if address in lowercase_text]
            self._patterns[text] = (
                re.compile("|".join(mentioned_addresses), re.IGNORECASE) if mentioned_addresses else None
            )
        pattern = self._patterns[text]
        if pattern is None:
            return text
        return pattern.sub(lambda match: match[0] if match[0].lower() == own_address else OTHER_RECIPIENT, text)

    def redact_chunk(self, chunk: Chunk, own_address: str) -> Chunk:
        """Redact the other recipients' addresses in one line of an SMTP transcript."""
        at, direction, data = chunk
        if direction == SENT:
            return chunk
        if isinstance(data, bytes) and b"@" in data:
            return at, direction, self.redact(data.decode("latin-1"), own_address).encode("latin-1")
        return (at, direction, self.redact(data, own_address)) if isinstance(data, str) else chunk
