"""Whom a message names: everybody, or an error."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.mime.headers import MAX_FIELDS, iter_fields
from mtaq.mime.recipients import parse_mailboxes, recipients_from_headers


@pytest.mark.parametrize(
    ("value", "mailboxes"),
    [
        ("ada@x.test", ["ada@x.test"]),
        ('"Ada, Countess" <ada@x.test>, Bob (of, course) <bob@x.test>,', ["ada@x.test", "bob@x.test"]),
        ("Team: ada@x.test, bob@x.test; cem@x.test", ["ada@x.test", "bob@x.test", "cem@x.test"]),
        ("undisclosed-recipients:;", []),
        ("root, ada@x.test", ["root", "ada@x.test"]),
        ("Ada <ada@x.test> Bob <bob@x.test>", ["ada@x.test", "bob@x.test"]),  # a comma forgotten
        ("ada@x.test: bob@x.test", ["ada@x.test", "bob@x.test"]),
        ("ada@x.test bob@x.test", ["ada@x.test bob@x.test"]),  # no address, which the caller finds out
        ("ada@[IPv6:::1], <>, ()", ["ada@[IPv6:::1]"]),
        ("", []),
    ],
)
def test_mailboxes(value: str, mailboxes: list[str]) -> None:
    """Names, comments and groups are left out, and nobody else is."""
    assert parse_mailboxes(value) == mailboxes


@pytest.mark.parametrize("value", ["ada@x.test (Ada, bob@x.test", 'ada@x.test, "Bob <bob@x.test>, cem@x.test'])
def test_what_hides_recipients_is_an_error(value: str) -> None:
    """Behind a quote or a comment without an end nobody can tell who is meant."""
    with pytest.raises(ValueError, match="is not closed"):
        parse_mailboxes(value)


def test_all_fields_count() -> None:
    """To, Cc and Bcc, each as often as it is there, however far down and however long."""
    many = ", ".join(f"b{number}@x.test" for number in range(5_000))
    content = b"To: a@x.test\n" + b"X: y\n" * MAX_FIELDS + f"CC: c@x.test\nBcc: {many}\nbcc: d@x.test\n\n".encode()
    assert len(content) > 65_536
    assert recipients_from_headers(iter_fields(content, unlimited=True)) == [
        "a@x.test",
        "c@x.test",
        *many.split(", "),
        "d@x.test",
    ]


@given(st.lists(st.from_regex(r"[a-z]{1,8}@[a-z]{1,8}\.test", fullmatch=True)), st.sampled_from([", ", ";", ",\t,"]))
def test_none_is_lost(addresses: list[str], comma: str) -> None:
    """As many come out as were written."""
    assert parse_mailboxes(comma.join(addresses)) == addresses
