"""Send notifications to the targets in ``alert-url``.

Apprise runs in a short-lived process, because its plugins block, take 15 MB of memory, and may log their URLs. The URL
is passed on standard input, and the only output is one of a few fixed error messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import re

from mtaq.admin.alerts.state import Level
from mtaq.launcher import build_command

TIMEOUT_S = 45
#: Discord's limit is 2,000 characters, title included.
_MAX_TITLE_CHARS, _MAX_BODY_CHARS = 200, 1700
_NOTIFY_TYPES = {"error": "failure", "warning": "warning", "resolved": "success"}
_MENTION = re.compile(r"(?<!\w)@(?=\w)")


def fingerprint(url: str) -> str:
    """Return an identifier for a target that is too short to confirm a guess of its URL."""
    return hashlib.sha256(url.encode()).hexdigest()[:6]


def describe_target(url: str, number: int) -> str:
    """Name a target by its position in ``alert-url`` and its scheme. Any other part may be a token."""
    return f"{number} ({url.partition(':')[0]})"


def disarm_markup(text: str) -> str:
    """Keep quoted replies from becoming tags, links or mentions. Not every chat service has a plain text mode."""
    text = "".join(character if character.isprintable() or character == "\n" else " " for character in text)
    text = text.replace("<", "\N{SINGLE LEFT-POINTING ANGLE QUOTATION MARK}")
    text = text.replace(">", "\N{SINGLE RIGHT-POINTING ANGLE QUOTATION MARK}")
    return _MENTION.sub("@\N{ZERO WIDTH SPACE}", text.replace("](", "] ("))


async def send_notification(url: str, level: Level, title: str, body: str) -> str:
    """Send a notification, and return why that failed, or an empty string."""
    notification = {
        "title": " ".join(disarm_markup(title).split())[:_MAX_TITLE_CHARS],
        "body": disarm_markup(body)[:_MAX_BODY_CHARS],
        "notify_type": _NOTIFY_TYPES[level],
    }
    return await _run_apprise({"url": url, "notification": notification})


async def validate_target(url: str) -> str:
    """Return why Apprise rejects *url*, or an empty string. Nothing is sent."""
    return await _run_apprise({"url": url, "notification": None})


async def _run_apprise(request: dict[str, object]) -> str:
    try:
        process = await asyncio.create_subprocess_exec(
            *build_command("mtaq.admin.alerts.apprise_process"),
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
    except OSError as error:
        return f"cannot start a process: {error.strerror}"
    try:
        async with asyncio.timeout(TIMEOUT_S):
            output, _ = await process.communicate(json.dumps(request).encode())
    except TimeoutError:
        return f"no response within {TIMEOUT_S} s"
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    if process.returncode == 0:
        return ""
    return output.decode(errors="replace").strip() or f"Apprise exited with status {process.returncode}"
