"""Reading recipients from the To, Cc and Bcc headers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.headers import MAX_FIELDS, iter_fields
from mtaq.protocols.mime.recipients import parse_mailboxes, recipients_from_headers


@pytest.mark.parametrize(
    ("value", "mailboxes"),
    [
        ("ada@x.test", ["ada@x.test"]),
        ('"Ada, Countess" <ada@x.test>, Bob (of, course) <bob@x.test>,', ["ada@x.test", "bob@x.test"]),
        ("Team: ada@x.test, bob@x.test; cem@x.test", ["ada@x.test", "bob@x.test", "cem@x.test"]),
        ("undisclosed-recipients:;", []),
        ("root, ada@x.test", ["root", "ada@x.test"]),
        ("Ada <ada@x.test> Bob <bob@x.test>", ["ada@x.test", "bob@x.test"]),  # a missing comma
        ("ada@x.test: bob@x.test", ["ada@x.test", "bob@x.test"]),
        ("ada@x.test bob@x.test", ["ada@x.test bob@x.test"]),  # not an address; the caller validates it
        ("ada@[IPv6:::1], <>, ()", ["ada@[IPv6:::1]"]),
        ("", []),
    ],
)
def test_mailboxes_are_parsed_without_names_comments_or_groups(value: str, mailboxes: list[str]) -> None:
    assert parse_mailboxes(value) == mailboxes


@pytest.mark.parametrize("value", ["ada@x.test (Ada, bob@x.test", 'ada@x.test, "Bob <bob@x.test>, cem@x.test'])
def test_unclosed_quote_or_comment_is_an_error(value: str) -> None:
    """It could hide the recipients that follow."""
    with pytest.raises(ValueError, match="is not closed"):
        parse_mailboxes(value)


def test_all_to_cc_and_bcc_headers_are_read_regardless_of_size() -> None:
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
def test_no_address_is_lost_with_any_separator(addresses: list[str], comma: str) -> None:
    assert parse_mailboxes(comma.join(addresses)) == addresses
