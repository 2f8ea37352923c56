"""The table of AMQP headers is the only place that names them, and no transition drops one that mail depends on."""

import ast
import re

import orjson
import pytest

from mtaq.model import amqp_headers
from mtaq.model.amqp_headers import HEADERS
from tests.support.delivery import outbox_json
from tests.support.sources import SOURCES, parse_file
from tests.unit.model.recorded.steps import STEPS, Queued, read

#: These are also JSON properties, log fields or plain words, so they count only as keys of something called headers.
COMMON_WORDS = {name for name in HEADERS if "-" not in name}
QUOTED_NAME = re.compile(f"[\"']({'|'.join(HEADERS)})[\"']")


async def follow(message, *steps):
    """Return the message that *steps* lead to. A step may name the queue to look in, after a colon."""
    for step, _, queue in (text.partition(":") for text in steps):
        [message] = [each for each in await STEPS[step](message) if queue in ("", each.queue)]
    return message


async def defer_and_flush():
    return await follow(Queued("outbox", orjson.dumps(outbox_json()), publish_id="1"), "defer:outbox", "flush")


@pytest.mark.parametrize("step", ["throttle", "pause automatically"])
async def test_flushed_retry_that_has_to_wait_does_not_return_to_its_old_due_time(step):
    assert (await follow(await defer_and_flush(), step, "deliver")).queue == "success"


@pytest.mark.parametrize("steps", [["script retry"], ["script gives up", "requeue"]])
async def test_failure_is_still_a_failure_after_a_script_error(steps):
    """Its JSON alone looks like a deferral, because the flush came before its ``nextattempt``."""
    assert read(await follow(await defer_and_flush(), "reject:failure", *steps))["result"] == "failed"


@pytest.mark.parametrize("step", ["flush", "move", "requeue", "import"])
async def test_publishers_own_priority_header_survives_a_move(step):
    """Only the RabbitMQ adapter gives this name a meaning."""
    queue = "dead" if step == "requeue" else "outbox"
    message = Queued(queue, orjson.dumps(outbox_json()), publish_id="1", headers={"priority": "high"})
    assert (await follow(message, step)).headers.get("priority") == "high"


def is_headers(node):
    text = ast.unparse(node)
    return "headers" in text.lower() and not text.startswith("request.")


def list_keys(node):
    """Return the expressions that *node* uses as names of headers."""
    match node:
        case ast.Subscript(value, key) | ast.Call(ast.Attribute(value, "get" | "pop" | "setdefault"), [key, *_]):
            return [key] if isinstance(key, ast.Constant) and is_headers(value) else []
        case ast.Compare(ast.Constant() as key, [ast.In() | ast.NotIn()], [value]) if is_headers(value):
            return [key]
        case ast.keyword(name, ast.Dict(keys)) if name and name.endswith("headers"):
            return keys
        case ast.Dict(keys, values) if any(key is None and is_headers(v) for key, v in zip(keys, values, strict=True)):
            return keys
        case ast.BinOp(value, ast.BitOr(), ast.Dict(keys)) | ast.AugAssign(value, ast.BitOr(), ast.Dict(keys)):
            return keys if is_headers(value) else []
        case ast.Assign([target], value) | ast.AnnAssign(target, _, value) if isinstance(target, ast.Name):
            if target.id.endswith(("headers", "_HEADER")):
                return value.keys if isinstance(value, ast.Dict) else [value]
    return []


def find_header_names(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and node.value in HEADERS and node.value not in COMMON_WORDS:
            yield node
        yield from (key for key in list_keys(node) if isinstance(key, ast.Constant) and key.value in COMMON_WORDS)


def test_no_other_module_names_a_header():
    paths = [path for path in SOURCES if path.stem != amqp_headers.__name__.rpartition(".")[2]]
    paths = [path for path in paths if QUOTED_NAME.search(path.read_text())]  # parsing the others is slow
    assert not [f"{path}:{node.lineno}" for path in paths for node in find_header_names(parse_file(path))]


@pytest.mark.parametrize(
    "code",
    [
        'name = "parked-until"',
        'message.headers["reason"]',
        'message.headers.get("due", 0)',
        '"queue" not in mail.headers',
        'QueueMessage(headers={"outcome": "failed"})',
        '{**message.headers, "redelivered": True}',
        'SCAN.keep_headers(headers) | {"forward": True}',
        'headers = {"reason": reason}',
        'TRIES_HEADER: Final = "tries"',
    ],
)
def test_header_name_is_found(code):
    assert list(find_header_names(ast.parse(code)))
