"""Relate a text that a script assigns to the text that it replaces, in linear time."""

from __future__ import annotations

import re
from itertools import islice, pairwise

#: Scripts without spaces between words (Thai to Myanmar, and East Asian) count each character as a word.
_UNSPACED = "\u0e00-\u109f\u2e80-\u9fff"
_WORD = re.compile(rf"[{_UNSPACED}]|[^\W_{_UNSPACED}]++")
_BARE_LINE_FEED = re.compile(r"(?<!\r)\n")
#: Longer texts are compared by their beginning.
_SAMPLE_CHARS = 200_000


def _list_words(text: str) -> list[str]:
    text = text[:_SAMPLE_CHARS].casefold()
    return _WORD.findall(text) or text.split()


def shares_words(text: str, other_text: str) -> bool:
    """Return whether at least half of the words of *text* occur in *other_text*."""
    words = set(_list_words(text))
    return bool(words) and 2 * len(words.intersection(_list_words(other_text))) >= len(words)


def measure_overlap(text: str, other_text: str) -> float:
    """Return the fraction of *text* that *other_text* repeats, by pairs of adjacent words."""
    words, other_words = _list_words(text), _list_words(other_text)
    if pairs := set(pairwise(words)):
        return len(pairs.intersection(pairwise(other_words))) / len(pairs)
    return float(all(word in other_words for word in words))


def find_additions(old_text: str, new_text: str) -> tuple[str, str] | None:
    """Return what *new_text* has before and after *old_text*, or ``None`` if it does not contain that."""
    start = len(new_text) - len(old_text) if new_text.endswith(old_text) else new_text.find(old_text)
    return None if start < 0 else (new_text[:start], new_text[start + len(old_text) :])


def split_like(pieces: list[str], text: str) -> list[str]:
    """Divide *text*, which replaces *pieces* joined by line feeds, so that each piece keeps its own words.

    If the pieces cannot be recognized, the first changed one gets the text of all changed ones.
    """
    first, last, start, end = 0, len(pieces) - 1, 0, len(text)
    while first < last and text.startswith(pieces[first] + "\n", start, end - 1):
        start += len(pieces[first]) + 1
        first += 1
    while first < last and text.endswith("\n" + pieces[last], start + 1, end):
        end -= len(pieces[last]) + 1
        last -= 1
    return [*pieces[:first], *_split_changed(pieces[first : last + 1], text[start:end]), *pieces[last + 1 :]]


def _split_lines(text: str, line_counts: list[int]) -> list[str]:
    lines = iter(text.split("\n"))
    return ["\n".join(islice(lines, count)) for count in line_counts]


def _split_changed(pieces: list[str], text: str) -> list[str]:
    if len(pieces) == 1:
        return [text]
    old_text = "\n".join(pieces)
    if additions := find_additions(old_text, text):
        return [additions[0] + pieces[0], *pieces[1:-1], pieces[-1] + additions[1]]
    if shares_words(old_text, text) or shares_words(text, old_text):
        # Mail has CRLF line endings, so the joins stay recognizable even if the script adds or removes lines.
        old_pieces, new_pieces = (_BARE_LINE_FEED.split(each, len(pieces)) for each in (old_text, text))
        if old_pieces == pieces and len(new_pieces) == len(pieces) and "\r\n" in text:
            return new_pieces
        line_counts = [piece.count("\n") + 1 for piece in pieces]
        added_lines = text.count("\n") - old_text.count("\n")
        if added_lines == 0:
            return _split_lines(text, line_counts)
        for index in (0, -1) if added_lines > 0 else ():  # a banner or a footer
            counts = line_counts.copy()
            counts[index] += added_lines
            candidate = _split_lines(text, counts)
            if (
                all(shares_words(old, new) for old, new in zip(pieces, candidate, strict=True))
                and all(
                    old.partition("\n")[0][:4] == new.partition("\n")[0][:4]  # each cut is where a piece starts
                    for old, new in zip(pieces[1:], candidate[1:], strict=True)
                )
            ):
                return candidate
    return [text, *[""] * (len(pieces) - 1)]
