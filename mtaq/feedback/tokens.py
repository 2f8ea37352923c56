"""The tokens in return paths and unsubscribe links.

A mail token is a keyed digest of the copy ID and the recipient, followed by a signature of that digest, so it can be
checked at RCPT without a lookup. It is too short to hold anything else; see ``SentMail``. A link token holds everything
that an unsubscribe needs, encrypted, so it never expires.
"""

from __future__ import annotations

import base64
import hmac
import re
from itertools import product
from typing import Any, Literal, NamedTuple

import orjson
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

HEADER_NAME = "X-Mtaq-Feedback"
#: In base32 characters: 100 and 80 bits.
_DIGEST_LENGTH, _SIGNATURE_LENGTH = 20, 16
TOKEN_LENGTH = _DIGEST_LENGTH + _SIGNATURE_LENGTH
TOKEN_PATTERN = f"[a-z2-7]{{{TOKEN_LENGTH}}}"

Purpose = Literal["link", "properties"]

#: With this limit, an unsubscribe link fits in a header line.
MAX_LINK_MESSAGE_ID_BYTES = 100

#: A plain or quoted-printable line break, or the gap between two encoded words (RFC 2047).
_LINE_BREAK = r"(?:=?\r?\n[ \t]*+|\?=\s*+=\?[\w-]{1,20}\?[bq]\?)?"
_RETURN_PATH_TOKEN = re.compile(rf"(?<=\+){TOKEN_PATTERN}(?=@)", re.IGNORECASE)
_is_token = re.compile(TOKEN_PATTERN).fullmatch


class UnsubscribeLink(NamedTuple):
    """What an unsubscribe link stands for: the normalized *address* on a list, and the copy that had the link."""

    address: str
    list_name: str
    message_id: str
    copy_id: str


class Tokens:
    """Creates and verifies tokens with the secret that all hosts share."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._cipher = AESSIV(hmac.digest(secret, b"link", "sha256"))

    def create(self, copy_id: str, address: str) -> str:
        """Return the mail token of a copy, which is the same for every attempt."""
        digest = self._sign(f"copy {copy_id} {address}")[:_DIGEST_LENGTH]
        return digest + self._sign(f"token {digest}")[:_SIGNATURE_LENGTH]

    def is_valid(self, token: str) -> bool:
        """Return whether ``create`` made the lowercase *token*."""
        signature = self._sign(f"token {token[:_DIGEST_LENGTH]}")[:_SIGNATURE_LENGTH]
        return _is_token(token) is not None and hmac.compare_digest(signature, token[_DIGEST_LENGTH:])

    def create_link(self, link: UnsubscribeLink) -> str:
        """Return the token of an unsubscribe link, which is the same for every attempt."""
        if len(orjson.dumps(link.message_id)) > MAX_LINK_MESSAGE_ID_BYTES:
            link = link._replace(message_id="")
        return self.encrypt("link", [*link])

    def encrypt(self, purpose: Purpose, value: object) -> str:
        """Return a JSON value as URL-safe text."""
        return _encode_base64(self._cipher.encrypt(orjson.dumps(value), [purpose.encode()]))

    def decrypt(self, purpose: Purpose, token: str) -> Any:
        """Reverse ``encrypt``; return ``None`` if the token is forged, altered or for another purpose."""
        try:
            data = base64.urlsafe_b64decode(token + "==")
            # The decoder ignores stray characters and padding bits.
            plaintext = self._cipher.decrypt(data, [purpose.encode()]) if _encode_base64(data) == token else None
        except (ValueError, InvalidTag):
            return None
        return None if plaintext is None else orjson.loads(plaintext)

    def _sign(self, text: str) -> str:
        return (
            base64.b32encode(hmac.digest(self._secret, text.encode(errors="replace"), "sha256")[:15]).decode().lower()
        )


def mask_return_paths(text: str) -> str:
    """Overwrite the tokens of signed return paths in SMTP commands and replies, which a sender may be shown."""
    return _RETURN_PATH_TOKEN.sub("x" * TOKEN_LENGTH, text)


def mask_token(content: bytes, token: str) -> bytes:
    """Overwrite most of each occurrence of a mail token, even if it is wrapped, quoted-printable or base64.

    A link token loses its start, without which it cannot be decrypted.
    """
    token = token[:TOKEN_LENGTH]
    masks = {token: "x" * len(token)}
    for text, start in product((token, token.upper()), range(3)):  # base64 has three alignments
        masks[base64.b64encode(text[start : start + 33].encode()).decode()] = base64.b64encode(b"x" * 33).decode()
    for text, mask in masks.items():
        pattern = _LINE_BREAK.join(char if char.isalnum() else f"(?:{re.escape(char)}|={ord(char):X})" for char in text)
        content = re.sub(pattern.encode(), mask.encode(), content, flags=re.IGNORECASE)
    return content


def _encode_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
