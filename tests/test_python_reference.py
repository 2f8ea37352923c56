"""The Python reference describes every public name, and everything that the guides use."""

from __future__ import annotations

import inspect
import re
from functools import cache
from pathlib import Path

import pytest
from reference.docstrings import Field, find_members, list_parameters, parse_docstring
from reference.python_api import INTERNAL, INTERNAL_PARAMETERS, PAGES
from reference.python_pages import get_function, list_public_members, render_python_page

from mtaq import client
from mtaq.client import sync
from mtaq.telemetry.event_types import EVENTS

ROOT = Path(__file__).resolve().parent.parent
OBJECTS = {f"{page.module.__name__}.{name}": obj for page in PAGES.values() for name, obj in page.objects.items()}
GUIDES = [ROOT / "README.md", *(ROOT / "docs").glob("*.md"), *(ROOT / "docs" / "guide").glob("*.md")]
SCRIPTS = [*(ROOT / "scripts" / "cookbook").glob("*.py"), *(ROOT / "scripts" / "hooks").glob("python_*.py")]


def find_gaps(name: str, obj: object) -> list[str]:
    """Return the names of *obj*, its members and their parameters that have no description."""
    if isinstance(obj, Field):
        return [] if obj.description and obj.annotation else [name]
    function = get_function(obj)
    docstring = parse_docstring(function or obj)
    gaps = [] if docstring.text else [name]
    if inspect.isclass(obj):
        gaps += [
            gap for each, member in list_public_members(obj).items() for gap in find_gaps(f"{name}.{each}", member)
        ]
    elif function:
        described = {*docstring.args, *re.findall(r"\*(\w+)\*", docstring.text)}
        parameters = {each.name for each in list_parameters(function, INTERNAL_PARAMETERS)}
        gaps += [f"{name}({each})" for each in sorted(parameters - described)]
    return gaps


@pytest.mark.parametrize("name", OBJECTS)
def test_public_name_is_described(name):
    assert find_gaps(name, OBJECTS[name]) == [], "describe it, or list it in scripts/dev/reference/python_api.py"


def test_undescribed_members_are_found(monkeypatch):
    def snooze(self, minutes, reason):
        """Wait for *minutes*."""

    monkeypatch.setattr(client.Queues, "snooze", snooze, raising=False)
    monkeypatch.setattr(client.Queues, "depth", property(lambda self: 0), raising=False)
    monkeypatch.setattr(client.Queues, "limit", 5, raising=False)
    assert find_gaps("Queues", client.Queues) == ["Queues.snooze(reason)", "Queues.depth", "Queues.limit"]


@pytest.mark.parametrize("cls", INTERNAL, ids=lambda cls: cls.__name__)
def test_internal_members_still_exist(cls):
    assert INTERNAL[cls] <= find_members(cls).keys()


def test_internal_members_are_left_out():
    page = render_python_page("client.md")
    assert "### `Message.forward`" in page
    assert not re.search("enter_block|publish_encoded|message_factory", page)


def test_signatures_show_what_to_await():
    page = render_python_page("client.md")
    assert "\nasync def publish(" in page
    assert "\nasync def next(deadline" in page  # behind a decorator that is not async
    assert "\ndef consume(" in page
    assert ") -> AsyncContextManager[Queues]" in page


@pytest.mark.parametrize("name", sync.__all__)
def test_synchronous_client_matches_the_reference(name):
    def describe(member):
        function = get_function(member)
        return function and [(each.name, each.default) for each in list_parameters(function, INTERNAL_PARAMETERS)]

    documented, actual = OBJECTS[f"mtaq.client.{name}"], getattr(sync, name)
    assert describe(actual) == describe(documented)
    if inspect.isclass(actual):
        expected = list_public_members(documented)
        for each, member in find_members(actual, skip=[documented]).items():
            if each not in {*INTERNAL.get(documented, ()), "requeue_prefetched"}:
                assert describe(member) == describe(expected[each]), each


@cache
def read_reference() -> str:
    return "".join((ROOT / "docs" / "reference" / name).read_text(encoding="utf-8") for name in PAGES)


def find_unlisted_names(code: str, prose: str = "") -> set[str]:
    """Return the imports and attributes that the reference lacks, going by the guides' usual variable names."""
    attribute = r"(?<![\w./-])(?:message|queues|result|batch|sender|recipient|attachment)(?:\.client|\.headers)?\.(\w+)"
    used = set(re.findall(attribute, code))
    for names in re.findall(r"^from mtaq\.(?:client|hooks)\S* import (.+)$", code, flags=re.MULTILINE):
        used.update(names.split(", "))
    # In prose, the same pattern also matches log events, JSON properties and examples of mistakes.
    events = {event.name for event in EVENTS}
    mentioned = {match[1] for match in re.finditer(attribute, prose) if match[0] not in events}
    used |= mentioned & set().union(*INTERNAL.values())
    listed = re.findall(
        r"^(?:#+|\|) `(?:\w+\.)?(\w+)`(?:$| \| \[?`[^`]+`(?:\]\S+)? \|)", read_reference(), re.MULTILINE
    )
    return used - {*listed, *dir(dict), *dir(str)}


@pytest.mark.parametrize("path", sorted([*GUIDES, *SCRIPTS]), ids=lambda path: path.name)
def test_names_in_guides_are_in_the_reference(path):
    text = path.read_text(encoding="utf-8")
    blocks = re.findall(r"^ *```python\n(.*?)^ *```$", text, flags=re.MULTILINE | re.DOTALL)
    code = text if path.suffix == ".py" else "".join(blocks)
    assert find_unlisted_names(code, text) == set()


def test_unlisted_names_are_found():
    code = "from mtaq.client import connect, Broker\nmessage.enter_block()\nmessage.forward()\nresult.state"
    prose = "`queues.publish_encoded` logs `message.consumed`"
    assert find_unlisted_names(code, prose) == {"Broker", "enter_block", "publish_encoded"}
