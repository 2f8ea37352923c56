"""Build the value of ARC-Authentication-Results (RFC 8617 §4.1.1).

The source is the message's ``checks`` property or, failing that, all Authentication-Results headers with our
authserv-id; the SMTP server has already removed forged ones. Neither source is assumed to be well-formed, and invalid
entries are omitted.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from mtaq.protocols.mailauth.authres import (
    LINE_LENGTH,
    MAX_FIELD_BYTES,
    AuthresSyntaxError,
    format_authres,
    parse_authres,
    skip_comment,
)
from mtaq.protocols.mailauth.dkim_canonical import CRLF
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.verdict import Verdict
from mtaq.protocols.mime.headers import unfold
from mtaq.protocols.mime.words import decode_header_bytes

#: Further results are omitted; the checks produce about ten.
MAX_RESULTS = 50

#: For each check: its method name, and a map from ``checks[]`` keys to Authentication-Results properties.
_METHODS: Mapping[str, tuple[str, Mapping[str, str]]] = {
    "arc": ("arc", {"oldest-pass": "header.oldest-pass"}),
    "spf": ("spf", {"smtp.mailfrom": "smtp.mailfrom", "smtp.helo": "smtp.helo"}),
    "dkim": (
        "dkim",
        {
            "domain": "header.d", "selector": "header.s", "header.i": "header.i", "header.b": "header.b",
            "algorithm": "header.a",
        },
    ),
    "dmarc": ("dmarc", {"header.from": "header.from", "disposition": "policy.dmarc"}),
    "iprev": ("iprev", {"policy.iprev": "policy.iprev"}),
    "spam": ("x-spam", {"score": "policy.score", "threshold": "policy.threshold"}),
}  # fmt: skip
_RESULT_KEYWORD = re.compile(r"[a-z]{1,20}")
_STRUCTURAL_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*+"|[;(]', re.DOTALL)


def format_results_from_checks(
    authserv_id: str, checks: Sequence[Any], *, arc: str | None = None, utf8: bool = False
) -> bytes:
    """Format the ``checks`` property as a folded header value, starting with the authserv-id.

    Args:
        arc: The chain validation status, which replaces any ARC result in *checks*.
        utf8: See ``format_authres``.
    """
    verdicts = [verdict for item in checks[:MAX_RESULTS] if (verdict := _verdict_from_json(item)) is not None]
    if arc is not None:
        verdicts = [Verdict("arc", arc), *(verdict for verdict in verdicts if verdict.method != "arc")]
    field = format_authres(authserv_id, verdicts, utf8=utf8)
    return field.partition(b": ")[2].removesuffix(CRLF)


def _verdict_from_json(item: Any) -> Verdict | None:
    if not isinstance(item, dict):
        return None
    check_name = next((name for name in _METHODS if name in item), None)
    if check_name is None or not isinstance(item[check_name], str) or not _RESULT_KEYWORD.fullmatch(item[check_name]):
        return None
    method, names = _METHODS[check_name]
    reason = item.get("reason")
    return Verdict(
        method, item[check_name], reason if isinstance(reason, str) else None, tuple(_iter_properties(item, names))
    )


def _iter_properties(item: Mapping[str, Any], names: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    for json_key, property_name in names.items():
        value = item.get(json_key)
        if property_name == "header.oldest-pass" and value == 1:
            value = 0  # RFC 8617 §5.2: all signatures verify
        if isinstance(value, str) and value:
            yield property_name, value
        elif isinstance(value, int | float) and not isinstance(value, bool):
            yield property_name, f"{value:g}"


def merge_results_headers(message: SignedMessage, authserv_id: str, *, arc: str | None = None) -> bytes:
    """Merge the Authentication-Results headers with our authserv-id into one folded header value.

    Args:
        arc: The chain validation status, added if the headers have no ARC result.
    """
    results: list[str] = []
    methods: set[str] = set()
    for field in message.get_all(b"authentication-results")[:MAX_RESULTS]:
        try:
            parsed_header = parse_authres(field.value)
        except AuthresSyntaxError:
            continue
        if parsed_header.authserv_id.lower() == authserv_id.lower() and parsed_header.verdicts:
            results.append(_extract_results(field.value))
            methods.update(verdict.method for verdict in parsed_header.verdicts)
    if arc is not None and "arc" not in methods:
        results.insert(0, f"arc={arc}")
    return _fold(f"{authserv_id}; {'; '.join(results) or 'none'}").encode()


def _extract_results(value: bytes) -> str:
    """Return the part of an Authentication-Results value after the authserv-id, unfolded and with comments."""
    text = decode_header_bytes(unfold(value[:MAX_FIELD_BYTES]))
    position = 0
    while (match := _STRUCTURAL_TOKEN.search(text, position)) is not None and match[0] != ";":
        position = skip_comment(text, match.end()) if match[0] == "(" else match.end()
    assert match is not None, "the header was already parsed"
    return " ".join(text[match.end() :].split()).rstrip("; ")


def _fold(text: str) -> str:
    lines = [""]
    for word in text.split(" "):
        if lines[-1] and len(lines[-1]) + 1 + len(word) > LINE_LENGTH - 1:
            lines.append(word)
        else:
            lines[-1] += f" {word}" if lines[-1] else word
    return "\r\n\t".join(lines)
