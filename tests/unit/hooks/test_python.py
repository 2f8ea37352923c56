"""In-process Python hooks: loading, arguments and return values."""

from __future__ import annotations

import asyncio
import sys
import threading
from typing import Any

import pytest

from mtaq.config.hooks import PythonTarget
from mtaq.hooks import Client, Message, Recipient, Sender, accept, drop, reject
from mtaq.hooks.code import HookBackend, HookFailure, HookResponse
from mtaq.hooks.python import load_python_hook
from mtaq.hooks.threads import HookThreadPool
from mtaq.model.decision import Decision
from mtaq.model.errors import ConfigError
from tests.unit.hooks.test_response import MESSAGE, SESSION

CLIENT = Client("192.0.2.1", 4711, "client.example", False)
RECIPIENT = {**SESSION, "recipient": "b@example.net"}


class FullHook:
    """A hook with all three methods, one of them async."""

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.closed = False

    def sender(self, sender: Sender) -> bool:
        self.seen.append((sender, threading.current_thread().name))
        return sender.envelope != "spam@example.org"

    async def recipient(self, recipient: Recipient) -> Decision:
        self.seen.append((recipient, threading.current_thread().name))
        return reject("unknown", code=550, status="5.1.1")

    def message(self, message: Message) -> None:
        self.seen.append(message)
        message["tags"] = ["seen"]

    def close(self) -> None:
        self.closed = True


def callable_hook(kind: str, data: Any) -> dict[str, Any]:
    return {"action": "accept", "text": f"{kind} {type(data).__name__}"}


async def async_step(message: Message) -> Decision:
    await asyncio.sleep(0)
    return drop() if "spam" in message.email()["Subject"] else accept()


class Caller:
    async def __call__(self, kind: str, data: Any) -> bool:
        return kind != "recipient"


instance = FullHook()
no_hook = 42


def raises(message: Message) -> None:
    raise ValueError(f"no {message.envelope}")


def leaves(message: Message) -> None:
    sys.exit(0)


async def leaves_async(message: Message) -> None:
    sys.exit(0)


def stops(message: Message) -> None:
    raise StopIteration


def load_hook(name: str, *, pipeline: bool = False, threads: int = 2) -> HookBackend:
    return load_python_hook(PythonTarget(__name__, name), pipeline=pipeline, threads=HookThreadPool(threads))


async def test_class_hook_runs_sync_methods_in_thread_and_async_methods_on_loop():
    hook = load_hook("FullHook")
    assert hook.points == {"sender", "recipient", "message"}
    assert await hook.call("sender", SESSION) == HookResponse("accept", True)
    assert await hook.call("recipient", RECIPIENT) == HookResponse("accept", reject("unknown", status="5.1.1"))
    found: FullHook = hook._object
    assert found.seen == [
        (Sender(CLIENT, "a@example.org"), "mtaq-hook"),
        (Recipient(CLIENT, "a@example.org", "b@example.net"), threading.current_thread().name),
    ]
    await hook.close()
    assert found.closed


async def test_in_place_changes_apply_without_mutating_original():
    hook = load_hook("instance")
    response = await hook.call("message", MESSAGE)
    assert response.value == {**MESSAGE, "tags": ["seen"]}
    assert "tags" not in MESSAGE


async def test_callable_python_hook_gets_smtp_stage_and_its_data():
    hook = load_hook("callable_hook")
    assert hook.points == {"sender", "recipient", "message"}
    for point, data, kind in (("sender", SESSION, "Sender"), ("recipient", RECIPIENT, "Recipient")):
        assert (await hook.call(point, data)).value["text"] == f"{point} {kind}"
    assert (await hook.call("message", MESSAGE)).value["text"] == f"message {Message.__name__}"


async def test_async_call_method_is_awaited():
    hook = load_hook("Caller")
    assert await hook.call("sender", SESSION) == HookResponse("accept", True)
    assert await hook.call("recipient", RECIPIENT) == HookResponse("accept", False)


async def test_pipeline_step_is_a_function_or_message_method():
    step = load_hook("async_step", pipeline=True)
    assert step.points == {"pipeline"}
    assert (await step.call("pipeline", MESSAGE)).value == MESSAGE
    assert (await step.call("pipeline", {**MESSAGE, "mime": "Subject: spam\r\n\r\n"})).value == drop()
    assert (await load_hook("FullHook", pipeline=True).call("pipeline", MESSAGE)).value["tags"] == ["seen"]


@pytest.mark.parametrize(("name", "error"), [("raises", ValueError), ("leaves", HookFailure), ("stops", HookFailure)])
async def test_exceptions_propagate_and_system_exit_becomes_hook_failure(name, error):
    with pytest.raises(error):
        await load_hook(name, pipeline=True).call("pipeline", MESSAGE)


async def test_sys_exit_in_coroutine_becomes_hook_failure():
    with pytest.raises(HookFailure):
        await load_hook("leaves_async", pipeline=True).call("pipeline", MESSAGE)


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("no_such_module_anywhere", "x"),
        (__name__, "missing"),
        (__name__, "FullHook.missing"),
        (__name__, "no_hook"),
        (__name__, "Client"),
    ],
)
def test_unloadable_hook_is_a_config_error(module, name):
    with pytest.raises(ConfigError, match=name):
        load_python_hook(PythonTarget(module, name), pipeline=False, threads=HookThreadPool(1))


@pytest.mark.parametrize("source", ["raise RuntimeError('no')", "import sys; sys.exit(3)", "def broken(:"])
def test_exception_during_import_is_a_config_error(source, tmp_path, monkeypatch):
    name = f"broken_{tmp_path.name}".replace("-", "_")
    (tmp_path / f"{name}.py").write_text(source, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=name):
        load_python_hook(PythonTarget(name, "x"), pipeline=False, threads=HookThreadPool(1))


def test_message_content_is_bytes_and_can_be_replaced():
    message = Message.of(MESSAGE)
    assert message.content == b"Subject: x\r\n\r\nhello\r\n"
    assert message.email()["Subject"] == "x"
    message.content = b"\xff"
    assert (message.get("mime"), message["mime-base64"]) == (None, "/w==")
    message.recipients = ["c@example.net"]
    message.recipients.append("d@example.net")
    assert message["recipients"] == ["c@example.net", "d@example.net"]
    assert MESSAGE["recipients"] == ["b@example.net", "c@example.net"]
