"""Checks that apply to every API request, before its route runs."""

from __future__ import annotations

import json
import re
from difflib import get_close_matches

from fastapi import Request

from mtaq.console.problems import FieldError

#: A JSON escape for one half of a surrogate pair, or such a half encoded directly. UTF-16 has NUL bytes.
_POSSIBLE_SURROGATE_PATTERN = re.compile(rb"\\u[dD][89a-fA-F]|\xed[\xa0-\xbf]|\x00")


async def validate_request(request: Request) -> None:
    """Reject unknown query parameters and invalid Unicode. A misspelled ``dry_run`` must not apply a change.

    Raises:
        FieldError: The request is invalid.
    """
    route = request.scope["route"]
    known_names = [field.alias for field in route.dependant.query_params]
    for name in request.query_params:
        if name not in known_names:
            suggestions = get_close_matches(name, known_names, n=1, cutoff=0.5)
            hint = f"did you mean {suggestions[0]}?" if suggestions else f"expected {', '.join(known_names) or 'none'}."
            raise FieldError(name, f"Unknown query parameter; {hint}")
        if len(request.query_params.getlist(name)) > 1:
            raise FieldError(name, "This query parameter may be given only once.")
    if route.body_field is not None and _POSSIBLE_SURROGATE_PATTERN.search(await request.body()):
        try:
            document = await request.json()
        except ValueError:  # reported by the route
            return
        for name, value in document.items() if isinstance(document, dict) else ():
            try:
                json.dumps([name, value], ensure_ascii=False).encode()
            except UnicodeEncodeError:
                field = name.encode(errors="replace").decode()
                raise FieldError(field, "The text is not valid Unicode: it has an unpaired surrogate.") from None
