"""Manage DKIM signing keys.

Error messages never include any part of a private key.
"""

from __future__ import annotations

import base64
import re
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Literal

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, generate_private_key
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from mtaq.protocols.smtp.grammar import to_a_label_domain
from mtaq.rules.patterns import covering_domains
from mtaq.rules.rule import Row, Rule, RuleType, argument, cli_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.values import MAX_ITEMS, parse_domain_only, parse_future_time, parse_identifier, parse_scope_domain

Algorithm = Literal["rsa-sha256", "ed25519-sha256"]

#: The range of key sizes that verifiers must support (RFC 8301 §3.2).
MIN_RSA_BITS, MAX_RSA_BITS = 1024, 4096
GENERATED_RSA_BITS = 2048

#: A 4096-bit key takes about 3,300 characters.
_MAX_PEM_LENGTH = 20_000

_FIELD_NAME = re.compile(r"[!-9;-~]{1,76}", re.ASCII)

#: Longest character-string in a TXT record (RFC 1035 §3.3).
_MAX_TXT_STRING_LENGTH = 255


def _parse_header_name(text: str) -> str:
    """Validate and lowercase a header name (RFC 5322 §3.6.8)."""
    if not _FIELD_NAME.fullmatch(text):
        raise ValueError(f"{text!r} is not a valid header name")
    return text.lower()


@dataclass(frozen=True, slots=True, kw_only=True)
class DkimKey(Rule):
    """A DKIM signing key. Its ID is the DNS name of its TXT record.

    Attributes:
        pem: The private key (secret).
        signs: The ``From:`` domains to sign, which may be wildcards (``*.example.com``). Defaults to *domain*.
    """

    domain: str = cli_field("", "DOMAIN", parse_domain_only, "the signing domain (d= tag)")
    selector: str = cli_field("", "SELECTOR", parse_identifier, "the selector (s= tag), such as s2026")
    pem: str = field(repr=False)
    algorithm: Algorithm
    signs: tuple[str, ...] = cli_field(
        "--signs", "DOMAIN", parse_scope_domain,
        "sign mail whose From: domain matches this domain or wildcard (*.example.com); default: the signing domain; "
        "may be repeated",
        action="append", cli_default=[],
    )  # fmt: skip
    headers: tuple[str, ...] = cli_field(
        "--header", "NAME", _parse_header_name, "also sign this header; may be repeated", action="append", default=()
    )
    starts_at: datetime | None = cli_field(
        "--starts", "WHEN", parse_future_time, "when to start signing, in the same format as --expires", default=None
    )

    def _validate(self) -> None:
        if len(self.signs) > MAX_ITEMS or len(self.headers) > MAX_ITEMS:
            raise ValueError(f"too many domains or headers; expected at most {MAX_ITEMS} of each")
        signs = tuple(dict.fromkeys(self.signs)) or (self.domain,)
        self._set(signs=signs, headers=tuple(dict.fromkeys(self.headers)))

    def check_usable(self) -> None:
        """See ``Rule``."""
        if self.starts_at is not None and self.is_expired(self.starts_at):
            raise ValueError("the key would expire before it starts signing")

    def _compute_id(self) -> str:
        return f"{self.selector}._domainkey.{to_a_label_domain(self.domain)}"


def parse_key_fields(pem: str) -> dict[str, Any]:
    """Parse a private key into the ``pem`` and ``algorithm`` fields of a ``DkimKey``.

    ``DkimKey`` does not do this itself, because parsing a thousand keys takes seconds.

    Raises:
        ValueError: *pem* is not a valid DKIM key.
    """
    key = _load_private_key(pem)
    return {"pem": _to_pem(key), "algorithm": "rsa-sha256" if isinstance(key, RSAPrivateKey) else "ed25519-sha256"}


def dkim_keys(rules: LiveRules, domain: str) -> Sequence[DkimKey]:
    """Return the active DKIM signing keys for a ``From:`` domain."""
    if "dkim_keys" not in rules.tables:
        return ()
    table: dict[str, list[DkimKey]] = rules.tables["dkim_keys"]
    candidates = dict.fromkeys(key for pattern in covering_domains(domain) for key in table.get(pattern, ()))
    return [key for key in rules.filter_active(candidates) if key.starts_at is None or key.starts_at <= rules.now()]


def _index_by_domain(keys: Iterable[DkimKey]) -> dict[str, list[DkimKey]]:
    index: dict[str, list[DkimKey]] = {}
    for key in sorted(keys, key=lambda key: key.id):
        for domain in key.signs:
            index.setdefault(domain, []).append(key)
    return index


def generate(algorithm: Algorithm) -> str:
    """Generate a private key in PEM format. RSA can take up to a second."""
    if algorithm == "rsa-sha256":
        return _to_pem(generate_private_key(public_exponent=65537, key_size=GENERATED_RSA_BITS))
    return _to_pem(Ed25519PrivateKey.generate())


def build_txt_record(pem: str) -> str:
    """Return the DNS TXT record value for a private key.

    Raises:
        ValueError: *pem* is not a valid DKIM key.
    """
    key = _load_private_key(pem)
    if isinstance(key, RSAPrivateKey):
        public_key_der = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return f"v=DKIM1; k=rsa; p={base64.b64encode(public_key_der).decode()}"
    raw_key = key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
    return f"v=DKIM1; k=ed25519; p={base64.b64encode(raw_key).decode()}"


def format_zone_line(name: str, content: str) -> str:
    """Format a TXT record for a zone file, splitting the value into strings of at most 255 characters."""
    strings = [
        content[offset : offset + _MAX_TXT_STRING_LENGTH] for offset in range(0, len(content), _MAX_TXT_STRING_LENGTH)
    ]
    quoted_strings = " ".join(f'"{string}"' for string in strings)
    return f"{name}. IN TXT ( {quoted_strings} )"


def _load_private_key(pem: str) -> RSAPrivateKey | Ed25519PrivateKey:
    if len(pem) > _MAX_PEM_LENGTH:
        raise ValueError(f"the key has {len(pem)} characters; expected at most {_MAX_PEM_LENGTH}")
    try:
        key = load_pem_private_key(pem.encode(), password=None)
    except TypeError:
        raise ValueError("the key is encrypted; expected one without a password") from None
    except (ValueError, UnsupportedAlgorithm):
        raise ValueError("not a PEM private key; expected an RSA or Ed25519 key") from None
    if isinstance(key, RSAPrivateKey):
        if not MIN_RSA_BITS <= key.key_size <= MAX_RSA_BITS:
            raise ValueError(f"the RSA key has {key.key_size} bits; expected {MIN_RSA_BITS} to {MAX_RSA_BITS}")
        return key
    if isinstance(key, Ed25519PrivateKey):
        return key
    raise ValueError("unsupported key type; DKIM supports only RSA and Ed25519")


def _to_pem(key: RSAPrivateKey | Ed25519PrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def _convert_arguments(values: dict[str, Any]) -> dict[str, Any]:
    if "key" not in values:  # a newly generated key
        return values
    if values["key"] == "-":
        pem = sys.stdin.read(_MAX_PEM_LENGTH)
    else:
        with Path(values["key"]).open(encoding="ascii", errors="replace") as file:
            pem = file.read(_MAX_PEM_LENGTH)
    return values | parse_key_fields(pem)


def _format_row(key: DkimKey) -> Row:
    return {
        "domain": key.domain,
        "selector": key.selector,
        "algorithm": key.algorithm,
        "signs": ", ".join(key.signs),
        "starts": key.starts_at,
    }


RuleType(
    name="dkim_keys",
    rule_class=DkimKey,
    table=_index_by_domain,
    command="dkim",
    add_help="import a DKIM private key; replaces any key with the same domain and selector",
    singular_name="DKIM key",
    empty_text="no DKIM keys",
    row=_format_row,
    arguments={
        "key": argument(
            "--key", "FILE", None, "an RSA or Ed25519 private key in PEM format, or - for standard input", required=True
        )
    },
    convert_arguments=_convert_arguments,
    extra_commands_module="mtaq.cli.rules.dkim",
)
