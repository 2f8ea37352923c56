"""The credentials that are sent to a smarthost, and detection of replies that echo them."""

from __future__ import annotations

from base64 import b64encode
from dataclasses import dataclass, field

from mtaq.protocols.smtp.client_commands import encode_xoauth2

#: This many consecutive characters of a secret count as a leak.
MIN_LEAK_CHARS = 8


@dataclass(frozen=True, slots=True)
class SmarthostCredentials:
    """The username and password for a smarthost (RFC 4954).

    Attributes:
        is_token: Whether the password is an OAuth2 access token.
    """

    user: str
    password: str = field(repr=False)
    is_token: bool = False

    def is_leaked_in(self, text: str) -> bool:
        """Return whether *text* contains part of the password, in plain or base64 form (RFC 4616 §2)."""
        password = self.password.encode()
        encoded_secrets = [b64encode(password), b64encode(b"\0%b\0%b" % (self.user.encode(), password))]
        if self.is_token:
            encoded_secrets.append(encode_xoauth2(self.user, self.password))
        return any(contains_fragment(text, secret) for secret in (self.password, *map(bytes.decode, encoded_secrets)))


def contains_fragment(text: str, secret: str) -> bool:
    """Return whether *text* contains *secret*, or ``MIN_LEAK_CHARS`` consecutive characters of it."""
    length = min(len(secret), MIN_LEAK_CHARS)
    return any(text[start : start + length] in secret for start in range(len(text) - length + 1))
