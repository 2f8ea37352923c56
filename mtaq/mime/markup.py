"""Convert HTML to plain text in a single pass; safe for untrusted input."""

from __future__ import annotations

import html

_END_A_LINE = ("br", "/p", "/div", "/tr", "/li", "/h")


def text_of_html(markup: str) -> str:
    """Return the text of *markup*, without styles and scripts."""
    first, *tags = markup.split("<")
    found, unseen = [first], ""
    for tag in tags:
        name, _, text = tag.partition(">")
        name = name[:8].lower()
        if unseen:
            if not name.startswith(f"/{unseen}"):
                continue
            unseen = ""
        elif name.startswith(("style", "script")):
            unseen = name[:5]
            continue
        found += ["\n", text] if name.startswith(_END_A_LINE) else [text]
    return html.unescape("".join(found))
