"""Does a password fit a hash of crypt(3)? Asks the C library, which knows every scheme of the system's own accounts.

Takes milliseconds and gives the interpreter to others meanwhile: call it in a thread. Schemes that are no longer safe
(DES, ``$1$``) count as fitting nothing.
"""

from __future__ import annotations

import ctypes
import hmac
import re
import secrets
from collections.abc import Callable
from functools import cache

#: SHA-256, SHA-512, yescrypt, bcrypt (2a and 2y are what some tools write for 2b). One cut short fits no password.
_match_usable = re.compile(
    r"\$(?:(?:5|y)\$[!-~]*\$[./\w]{43}|6\$[!-~]*\$[./\w]{86}|2[aby]\$\d\d\$[./\w]{53})", re.ASCII
).fullmatch
_MD5 = "MD5, which is not safe any more; make one with htpasswd -B or openssl passwd -6"
#: What the beginning of a hash says about its kind. Nothing else of it may be shown: it may be a password.
_UNUSABLE = (
    (r"\$apr1\$|\$1\$|\{MD5", _MD5),
    (r"\$argon2|\{ARGON2", "Argon2, which is not supported"),
    (r"\$7\$|\$scrypt\$", "scrypt, which is not supported"),
    (r"\{S?SHA\d*[.}]", "a plain digest, which is not safe; make one with openssl passwd -6"),
    (r"\{PLAIN|\{CLEAR", "a password in clear; make a hash with openssl passwd -6"),
    (r"\$(?:5|6|y|2[aby])\$", "cut short or damaged"),
    (r"[!*]", "locked"),
    (r"$", "missing"),
)
#: ``struct crypt_data`` of glibc before libxcrypt, the largest of them; the others need less.
_DATA_BYTES = 131_232
#: The second is the name under which libxcrypt comes without the old interface; ``None`` is musl, whose libc has it.
_LIBRARIES = ("libcrypt.so.1", "libcrypt.so.2", None)


def is_usable(hash_text: str) -> bool:
    """Is this a hash of a scheme that is taken?"""
    return _match_usable(hash_text) is not None


def unusable_because(hash_text: str) -> str:
    """Say of which unusable kind a hash is, without showing it; empty for a usable one."""
    if is_usable(hash_text):
        return ""
    return next((words for start, words in _UNUSABLE if re.match(start, hash_text, re.IGNORECASE)), "of no known kind")


def fits(password: str, hash_text: str) -> bool:
    """
    Compare in constant time.

    Args:
        password: Without NUL.

    Raises:
        OSError: This system has no crypt(3).
    """
    if not is_usable(hash_text):
        return False
    computed = _crypt(password, hash_text)
    return computed is not None and hmac.compare_digest(computed, hash_text.encode("ascii"))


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
    data = ctypes.create_string_buffer(_DATA_BYTES)
    try:
        return _crypt_r()(password.encode(), setting.encode("ascii"), data)
    finally:
        ctypes.memset(data, 0, _DATA_BYTES)  # some implementations leave the password there


@cache
def _crypt_r() -> Callable[[bytes, bytes, ctypes.Array[ctypes.c_char]], bytes | None]:
    for name in _LIBRARIES:
        try:
            function = ctypes.CDLL(name).crypt_r
        except (OSError, AttributeError):
            continue
        function.argtypes = (ctypes.c_char_p, ctypes.c_char_p, ctypes.c_void_p)
        function.restype = ctypes.c_char_p
        return function
    raise OSError("this system has no libcrypt")
