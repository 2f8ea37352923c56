"""The ``users://`` backend: system accounts, through PAM.

The PAM service is ``mtaq``, falling back to ``other``. The auth and account phases run, but no session is opened. PAM
blocks, so it runs in a small thread pool. Its failure delay is disabled, because the SMTP session adds its own.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from functools import cache
from typing import Any

from mtaq.model.login import AuthVerdict

_SERVICE_NAME = b"mtaq"

# security/_pam_types.h of Linux-PAM
_SUCCESS, _CONV_ERR = 0, 19
_PROMPT_ECHO_OFF = 1
_RHOST, _FAIL_DELAY = 4, 10
_PAM_SILENT, _DISALLOW_NULL_AUTHTOK = 0x8000, 0x1
#: PERM_DENIED, AUTH_ERR, USER_UNKNOWN, MAXTRIES, NEW_AUTHTOK_REQD, ACCT_EXPIRED, CRED_EXPIRED, AUTHTOK_EXPIRED.
_REJECTION_CODES = {6, 7, 10, 11, 12, 13, 16, 27}
_MAX_MESSAGES = 32


class _Message(ctypes.Structure):
    _fields_ = (("style", ctypes.c_int), ("text", ctypes.c_char_p))


class _Response(ctypes.Structure):
    _fields_ = (("text", ctypes.c_void_p), ("code", ctypes.c_int))


_ConversationCallback = ctypes.CFUNCTYPE(
    ctypes.c_int,
    ctypes.c_int,
    ctypes.POINTER(ctypes.POINTER(_Message)),
    ctypes.POINTER(ctypes.POINTER(_Response)),
    ctypes.c_void_p,
)
_DelayCallback = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_uint, ctypes.c_void_p)
_no_delay = _DelayCallback(lambda _status, _microseconds, _data: None)


class _Conversation(ctypes.Structure):
    _fields_ = (("converse", _ConversationCallback), ("data", ctypes.c_void_p))


class PamBackend:
    """Authenticates the system accounts that match the configured patterns."""

    max_concurrency = 1000  # the thread pool is the real limit

    def __init__(self, patterns: Sequence[str]) -> None:
        self._patterns = tuple(patterns)
        self._threads = ThreadPoolExecutor(max_workers=4, thread_name_prefix="pam")

    @property
    def name(self) -> str:
        """The backend URL."""
        return "users://" + ",".join(self._patterns)

    async def check(self, user: str, password: str, client_ip: str) -> AuthVerdict:
        """Verify credentials with PAM in a thread. If all threads are stuck, the backend is unavailable."""
        if not any(fnmatchcase(user, pattern) for pattern in self._patterns):
            return AuthVerdict.REFUSED
        loop = asyncio.get_running_loop()
        status = await loop.run_in_executor(self._threads, authenticate, user, password, client_ip)
        if status == _SUCCESS:
            return AuthVerdict.ACCEPTED
        if status in _REJECTION_CODES:
            return AuthVerdict.REFUSED
        raise OSError(f"PAM: {_load_libpam().pam_strerror(None, status).decode()} ({status})")

    async def close(self) -> None:
        """Shut down the thread pool."""
        self._threads.shutdown(wait=False, cancel_futures=True)


def authenticate(user: str, password: str, client_ip: str) -> int:
    """Run PAM's auth and account phases and return the PAM status. This call blocks.

    Raises:
        OSError: This system has no PAM.
    """
    pam = _load_libpam()
    converse = _ConversationCallback(_make_conversation(password.encode()))
    conversation = _Conversation(converse, None)
    handle = ctypes.c_void_p()
    status: int = pam.pam_start(_SERVICE_NAME, user.encode(), ctypes.byref(conversation), ctypes.byref(handle))
    if status != _SUCCESS:
        return status
    try:
        pam.pam_set_item(handle, _RHOST, ctypes.c_char_p(client_ip.encode()))
        pam.pam_set_item(handle, _FAIL_DELAY, ctypes.cast(_no_delay, ctypes.c_void_p))
        status = pam.pam_authenticate(handle, _PAM_SILENT | _DISALLOW_NULL_AUTHTOK)
        if status == _SUCCESS:
            status = pam.pam_acct_mgmt(handle, _PAM_SILENT | _DISALLOW_NULL_AUTHTOK)
    finally:
        pam.pam_end(handle, status)
    return status


def _make_conversation(password: bytes) -> Any:
    """Return a PAM conversation function that supplies the password, but only to prompts with echo off."""

    def converse(count: int, messages: Any, responses: Any, _data: Any) -> int:
        if not 0 < count <= _MAX_MESSAGES:
            return _CONV_ERR
        libc = _load_libc()
        array = libc.calloc(count, ctypes.sizeof(_Response))  # PAM frees the array and its strings
        if not array:
            return _CONV_ERR
        answers = ctypes.cast(array, ctypes.POINTER(_Response))
        for index in range(count):
            if messages[index].contents.style == _PROMPT_ECHO_OFF:
                answers[index].text = libc.strdup(password)
        responses[0] = answers
        return _SUCCESS

    return converse


@cache
def _load_libpam() -> ctypes.CDLL:
    try:
        pam = ctypes.CDLL("libpam.so.0")
    except OSError as error:
        raise OSError(errno.ENOENT, "libpam is not installed") from error
    handle = ctypes.c_void_p
    pam.pam_start.argtypes = (ctypes.c_char_p, ctypes.c_char_p, ctypes.c_void_p, ctypes.c_void_p)
    pam.pam_set_item.argtypes = (handle, ctypes.c_int, ctypes.c_void_p)
    for function in (pam.pam_authenticate, pam.pam_acct_mgmt, pam.pam_end, pam.pam_strerror):
        function.argtypes = (handle, ctypes.c_int)
    pam.pam_strerror.restype = ctypes.c_char_p
    return pam


@cache
def _load_libc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None)
    libc.calloc.argtypes, libc.calloc.restype = (ctypes.c_size_t, ctypes.c_size_t), ctypes.c_void_p
    libc.strdup.argtypes, libc.strdup.restype = (ctypes.c_char_p,), ctypes.c_void_p
    return libc
