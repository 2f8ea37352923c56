"""Validate a hook's response and convert it to a ``Decision``.

Reply text is sanitized, so that a line break in it cannot inject another reply. Such text is not treated as an error,
because the hook's decision is still clear. An ambiguous response raises ``HookFailure``, which defers the mail; the
mail is never accepted or bounced on such a response.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from mtaq.hooks.change import apply_changes, validate_message
from mtaq.hooks.code import CONTENT_POINTS, HookFailure, HookPoint, HookResponse
from mtaq.hooks.objects import HookMessage
from mtaq.model.decision import Action, Decision, accept, defer, drop, reject

#: RFC 5321 §4.5.3.1.5: a reply line is limited to 512 bytes, up to 20 of which are codes, spaces and CRLF.
MAX_TEXT_LENGTH = 400

_RESPONSE_KEYS = {"action", "code", "status", "text", "message", "changes"}
_ACTIONS: tuple[Action, ...] = ("accept", "reject", "defer", "drop")
_STATUS = re.compile(r"[245]\.[0-9]{1,3}\.[0-9]{1,3}", re.ASCII)


def parse_response(response: HookResponse, point: HookPoint, data: Mapping[str, Any]) -> Decision:
    """Convert a hook's response into a decision; *point* and *data* are the hook point and input of the call.

    Raises:
        HookFailure: The response is invalid, or not allowed at this point.
    """
    fields = _response_to_dict(response.value, point)
    action = _resolve_action(fields, response)
    if action == "drop" and point not in CONTENT_POINTS:
        raise HookFailure(f"the 'drop' action is not allowed at the {point} stage")
    if action == "reject" and point == "pipeline":
        raise HookFailure("a pipeline step cannot reject a message; it can only change, drop or defer it")
    if action in ("reject", "defer"):
        return _build_rejection(action, fields)
    if point == "vrfy" and "code" in fields:  # only VRFY has a meaningful positive reply
        return _build_vrfy_reply(fields)
    _expect_code(fields, range(250, 251))
    if action == "drop":
        _expect_unchanged(fields, action)
        return drop()
    return accept(_extract_changed_message(fields, point, data))


def _response_to_dict(value: Any, point: HookPoint) -> dict[str, Any]:
    """Convert a response to a dict. If the hook returned its input, modified or not, that is the new message."""
    if value is None:
        return {}
    if isinstance(value, bool):
        return {"action": "accept" if value else "reject"}
    if isinstance(value, Decision):
        return _decision_to_dict(value)
    if isinstance(value, HookMessage) or (isinstance(value, dict) and value.get("hook") == point):
        return {"message": dict(value)} if point in CONTENT_POINTS else {}
    if not isinstance(value, dict):
        raise HookFailure(f"the response has type {type(value).__name__}; expected an object or a boolean")
    unknown_keys = value.keys() - _RESPONSE_KEYS
    if unknown_keys:
        raise HookFailure(f"the response has unknown properties: {', '.join(sorted(map(repr, unknown_keys)))[:200]}")
    return {name: item for name, item in value.items() if item is not None}


def _decision_to_dict(decision: Decision) -> dict[str, Any]:
    fields = {"action": decision.action, "code": decision.code, "text": decision.text, "message": decision.message}
    if decision.action in ("reject", "defer"):
        fields["status"] = decision.status
    return {name: item for name, item in fields.items() if item is not None}


def _resolve_action(fields: Mapping[str, Any], response: HookResponse) -> Action:
    action = fields.get("action")
    if action is None:
        action = _infer_action(fields, response)
    elif action not in _ACTIONS:
        raise HookFailure("'action' must be accept, reject, defer or drop")
    allowed_actions = {"accept": _ACTIONS, "reject": ("reject", "defer"), "drop": ("drop",)}[response.verdict]
    if action not in allowed_actions:
        raise HookFailure(f"the response's status ({response.verdict}) conflicts with its action ({action})")
    valid_action: Action = action
    return valid_action


def _infer_action(fields: Mapping[str, Any], response: HookResponse) -> Action:
    """Infer the action from the reply code, or else from the exit or HTTP status."""
    code = fields.get("code")
    if isinstance(code, int) and code >= 400 and response.verdict != "drop":
        return "defer" if code < 500 else "reject"
    return response.verdict


def _build_rejection(action: Action, fields: Mapping[str, Any]) -> Decision:
    _expect_unchanged(fields, action)
    code = fields.get("code")
    if action == "reject" and isinstance(code, int) and 400 <= code < 500:
        action = "defer"
    default_decision = defer() if action == "defer" else reject()
    _expect_code(fields, range(400, 500) if action == "defer" else range(500, 600))
    code, status = fields.get("code", default_decision.code), fields.get("status", default_decision.status)
    if not isinstance(status, str) or not _STATUS.fullmatch(status) or status[0] != str(code)[0]:
        raise HookFailure(f"the enhanced status code does not match the reply code {code}")
    return Decision(action, code, status, sanitize_reply_text(fields.get("text", "")) or default_decision.text)


def _build_vrfy_reply(fields: Mapping[str, Any]) -> Decision:
    _expect_code(fields, range(200, 260))
    _expect_unchanged(fields, "accept")
    status = fields.get("status", "2.1.5")
    if not isinstance(status, str) or not _STATUS.fullmatch(status) or status[0] != "2":
        raise HookFailure(f"the enhanced status code does not match the reply code {fields['code']}")
    return Decision("accept", fields["code"], status, sanitize_reply_text(fields.get("text", "")) or "OK")


def _expect_code(fields: Mapping[str, Any], codes: range) -> None:
    """Validate the reply code (RFC 5321 §4.2.1). 421 is excluded because hooks cannot close the session."""
    code = fields.get("code", codes[0])
    if isinstance(code, bool) or not isinstance(code, int) or code not in codes or code % 100 > 59 or code == 421:
        raise HookFailure(f"invalid reply code for this action; expected {codes[0]} to {codes[-1]}, except 421")


def _expect_unchanged(fields: Mapping[str, Any], action: Action) -> None:
    if "message" in fields or "changes" in fields:
        raise HookFailure(f"the {action!r} action cannot be combined with changes to the message")


def sanitize_reply_text(text: Any) -> str:
    """Reduce *text* to one line of printable ASCII that fits in a reply (RFC 5321 §4.2)."""
    if not isinstance(text, str):
        raise HookFailure("the reply text is not a string")
    line = " ".join(text[: 2 * MAX_TEXT_LENGTH].split())
    return re.sub(r"[^ -~]", "?", line)[:MAX_TEXT_LENGTH]


def _extract_changed_message(
    fields: Mapping[str, Any], point: HookPoint, data: Mapping[str, Any]
) -> dict[str, Any] | None:
    message, changes = fields.get("message"), fields.get("changes")
    if message is None and changes is None:
        return None
    if point not in CONTENT_POINTS:
        raise HookFailure(f"the message cannot be changed at the {point} stage")
    if message is not None and changes is not None:
        raise HookFailure("the 'message' and 'changes' properties are mutually exclusive")
    if changes is not None:
        message = apply_changes(data, changes)
    return validate_message(message, data)
