"""Verify passwords against crypt(3) hashes, using the system's C library.

Verification takes milliseconds and releases the GIL, so call it in a thread. Insecure schemes (DES, ``$1$``) never
match.
"""

from __future__ import annotations

import ctypes
import hmac
import re
import secrets
from collections.abc import Callable
from functools import cache

#: Complete SHA-256, SHA-512, yescrypt and bcrypt hashes (some tools write 2a or 2y for 2b).
_match_usable_hash = re.compile(
    r"\$(?:(?:5|y)\$[!-~]*\$[./\w]{43}|6\$[!-~]*\$[./\w]{86}|2[aby]\$\d\d\$[./\w]{53})", re.ASCII
).fullmatch
_MD5_REASON = "MD5, which is insecure; create a new one with htpasswd -B or openssl passwd -6"
#: Explanations by hash prefix. The value itself is never shown, since it may be a plaintext password.
_UNUSABLE_REASONS = (
    (r"\$apr1\$|\$1\$|\{MD5", _MD5_REASON),
    (r"\$argon2|\{ARGON2", "Argon2, which is not supported"),
    (r"\$7\$|\$scrypt\$", "scrypt, which is not supported"),
    (r"\{S?SHA\d*[.}]", "a plain digest, which is insecure; create a new one with openssl passwd -6"),
    (r"\{PLAIN|\{CLEAR", "a plaintext password; hash it with openssl passwd -6"),
    (r"\$(?:5|6|y|2[aby])\$", "truncated or corrupt"),
    (r"[!*]", "locked"),
    (r"$", "missing"),
)
#: The largest known ``struct crypt_data`` (glibc before libxcrypt).
_CRYPT_DATA_BYTES = 131_232
#: ``.so.2`` is libxcrypt without the legacy ABI; ``None`` is musl, which has crypt in libc.
_LIBCRYPT_NAMES = ("libcrypt.so.1", "libcrypt.so.2", None)


def is_usable(hash_text: str) -> bool:
    """Return whether *hash_text* uses a supported scheme."""
    return _match_usable_hash(hash_text) is not None


def explain_unusable_hash(hash_text: str) -> str:
    """Explain why a hash is unusable without revealing it; return an empty string if it is usable."""
    if is_usable(hash_text):
        return ""
    return next(
        (reason for pattern, reason in _UNUSABLE_REASONS if re.match(pattern, hash_text, re.IGNORECASE)),
        "in an unknown format",
    )


def verify_password(password: str, hash_text: str) -> bool:
    """Check *password*, which must not contain NUL, against the hash in constant time.

    Raises:
        OSError: crypt(3) is not available.
    """
    if not is_usable(hash_text):
        return False
    computed_hash = _crypt(password, hash_text)
    return computed_hash is not None and hmac.compare_digest(computed_hash, hash_text.encode("ascii"))


def hash_password(password: str) -> str:
    """Return a salted SHA-512 crypt hash.

    Raises:
        OSError: This system cannot compute one.
    """
    hash_text = (_crypt(password, f"$6${secrets.token_hex(8)}$") or b"").decode("ascii")
    if not is_usable(hash_text):
        raise OSError("this system's libcrypt does not support SHA-512")
    return hash_text


def _crypt(password: str, setting: str) -> bytes | None:
    data = ctypes.create_string_buffer(_CRYPT_DATA_BYTES)
    try:
        return _load_crypt_r()(password.encode(), setting.encode("ascii"), data)
    finally:
        ctypes.memset(data, 0, _CRYPT_DATA_BYTES)  # some implementations leave the password there


@cache
def _load_crypt_r() -> Callable[[bytes, bytes, ctypes.Array[ctypes.c_char]], bytes | None]:
    for name in _LIBCRYPT_NAMES:
        try:
            function = ctypes.CDLL(name).crypt_r
        except (OSError, AttributeError):
            continue
        function.argtypes = (ctypes.c_char_p, ctypes.c_char_p, ctypes.c_void_p)
        function.restype = ctypes.c_char_p
        return function
    raise OSError("libcrypt is not installed")
