"""Draw SVG bar charts without a library. Labels are untrusted, so they are always escaped."""

import os
from collections.abc import Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

COLOURS = ("#2a78b5", "#d1495b", "#edae49")
STYLE = 'font-family="sans-serif" font-size="14"'


def _text(x: int, y: int, label: str, attributes: str = "") -> str:
    """Return an SVG text element, replacing characters that are unprintable or invalid in XML."""
    printable_text = "".join(char if char.isprintable() else "\ufffd" for char in label[:60])
    return f'<text x="{x}" y="{y}" {attributes}>{escape(printable_text)}</text>'


def draw(charts: Mapping[str, Sequence[tuple[Any, ...]]], names: Sequence[str]) -> str:
    """Return an SVG image of *charts*, which maps each chart's title to its rows.

    Each row is a label followed by its values. *names* labels those values in the legend.
    """
    parts, y = [_text(20 + 180 * index, 30, name, f'fill="{COLOURS[index]}"') for index, name in enumerate(names)], 50
    for title, rows in charts.items():
        parts.append(_text(20, y + 20, title if rows else f"{title}: none", 'font-weight="bold"'))
        y += 34
        max_total = max((sum(numbers) for _, *numbers in rows), default=0) or 1
        for label, *numbers in rows:
            parts.append(_text(290, y + 15, label, 'text-anchor="end"'))
            x = 300
            for colour, number in zip(COLOURS, numbers, strict=False):
                width = round(400 * number / max_total)
                parts.append(f'<rect x="{x}" y="{y}" width="{width}" height="20" fill="{colour}"/>')
                x += width
            parts.append(_text(x + 8, y + 15, " + ".join(f"{number:,}" for number in numbers if number)))
            y += 26
    svg_tag = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 {y + 20}" {STYLE}>'
    return "\n".join([svg_tag, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>\n"])


def replace(file: Path, text: str) -> None:
    """Write *file* atomically."""
    temp_file = file.with_name(f".{file.name}.new")
    temp_file.write_text(text, "utf-8")
    os.replace(temp_file, file)
