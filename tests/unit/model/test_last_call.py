"""Sharing work among the copies of one message."""

import pytest

from mtaq.model.copies import compute_digest
from mtaq.model.last_call import MAX_KEPT_LENGTH, LastCall

pytestmark = pytest.mark.compiled


def test_equal_content_is_processed_once_and_other_content_never_gets_its_result():
    calls = []
    upper = LastCall(lambda content: calls.append(content) or content.upper())
    contents = [b"one", bytes(bytearray(b"one")), b"onf", b"one", b""]
    assert [upper.call(content) for content in contents] == [b"ONE", b"ONE", b"ONF", b"ONE", b""]
    assert calls == [b"one", b"onf", b"one", b""]


def test_large_content_is_not_kept():
    calls = []
    size = LastCall(lambda content: calls.append(1) or len(content))
    content = bytes(MAX_KEPT_LENGTH + 1)
    assert size.call(content) == size.call(content) == len(content)
    assert len(calls) == 2


def test_failure_is_repeated():
    number = LastCall(int)
    assert number.call("1") == 1
    for _ in range(2):
        with pytest.raises(ValueError, match="invalid literal"):
            number.call("x")


def test_digest_is_that_of_the_utf_8_content_at_every_size():
    texts = ("", "a", "b", "é😀", "\ud800", "é" * MAX_KEPT_LENGTH, "é" * (MAX_KEPT_LENGTH + 1))
    digests = [compute_digest({"mime": text}) for text in texts]
    assert digests == [compute_digest({"mime": text.encode(errors="replace")}) for text in texts]
    assert len(set(digests)) == len(texts)
