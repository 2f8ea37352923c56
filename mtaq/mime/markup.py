"""Convert HTML to plain text in a single pass; safe for untrusted input."""

from __future__ import annotations

import html

_LINE_BREAK_TAGS = ("br", "/p", "/div", "/tr", "/li", "/h")


def text_of_html(markup: str) -> str:
    """Return the text of *markup*, without styles and scripts."""
    leading_text, *tags = markup.split("<")
    parts, skipped_element = [leading_text], ""
    for tag in tags:
        name, _, text = tag.partition(">")
        name = name[:8].lower()
        if skipped_element:
            if not name.startswith(f"/{skipped_element}"):
                continue
            skipped_element = ""
        elif name.startswith(("style", "script")):
            skipped_element = name[:5]
            continue
        parts += ["\n", text] if name.startswith(_LINE_BREAK_TAGS) else [text]
    return html.unescape("".join(parts))
