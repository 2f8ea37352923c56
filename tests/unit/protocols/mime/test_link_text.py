"""The text of a link shows where it really leads."""

from __future__ import annotations

import pytest

from mtaq.protocols.mime.markup import text_of_html


@pytest.mark.parametrize(
    ("url", "label"),
    [
        ("https://bank.example.evil.example/login", "bank.example"),
        ("https://bank.example.evil.example/", "https://bank.example"),
        ("https://evil.example/login", "login"),
        ("https://evil.example/?next=https://bank.example", "https://bank.example"),
    ],
)
def test_url_follows_a_label_that_is_only_part_of_it(url, label):
    assert text_of_html(f'<a href="{url}">{label}</a>').strip() == f"{label} <{url}>"


@pytest.mark.parametrize("label", ["https://www.bank.example/", "www.bank.example", "bank.example"])
def test_url_is_not_repeated(label):
    assert text_of_html(f'<a href="https://www.bank.example/">{label}</a>').strip() == label
