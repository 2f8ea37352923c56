"""Give dataclasses an explicit ``__init__`` that mypyc can compile; the generated one would be interpreted.

Line numbers are preserved, so tracebacks match the source. docs/develop/compiled.md gives the gain, and the effect on
frozen classes.
"""

from __future__ import annotations

import ast


def with_constructors(source: str) -> str:
    """Return *source* with an ``__init__`` on the blank line after the last field of each dataclass.

    Classes whose constructor does more than assign its arguments are left unchanged.
    """
    lines = source.split("\n")
    for node in ast.parse(source).body:
        if not isinstance(node, ast.ClassDef) or not node.decorator_list:
            continue
        decorator = node.decorator_list[0]
        options = _parse_keywords(decorator, "dataclass")
        fields = [line for line in node.body if isinstance(line, ast.AnnAssign)]
        if options is None or not fields:
            continue
        blank_line, text = fields[-1].end_lineno or 0, ast.unparse(node)
        if node.bases or lines[blank_line] or any(word in text for word in _UNSUPPORTED):
            continue
        lines[blank_line] = _render_constructor(fields, kw_only=options.get("kw_only") == "True")
        if options.pop("frozen", None) == "True" and options.get("eq") != "False":
            options["unsafe_hash"] = "True"
        lines[decorator.lineno - 1] = f"@dataclass(init=False, {', '.join(map('='.join, options.items()))})"
    return "\n".join(lines)


_UNSUPPORTED = ("__init__", "__post_init__", "init=False", "ClassVar", "InitVar", "KW_ONLY")


def _render_constructor(fields: list[ast.AnnAssign], *, kw_only: bool) -> str:
    parameters, assignments = ["self", "*"] if kw_only else ["self"], []
    for field in fields:
        name = value = ast.unparse(field.target)
        parameter = f"{name}: {ast.unparse(field.annotation)}"
        options = _parse_keywords(field.value, "field")
        if options is None:
            options = {} if field.value is None else {"default": ast.unparse(field.value)}
        if "default" in options:
            parameter += f" = {options['default']}"
        elif "default_factory" in options:
            parameter += " | None = None"
            value = f"({options['default_factory']})() if {name} is None else {name}"
        parameters.append(parameter)
        assignments.append(f"self.{name} = {value}")
    parameters.sort(key=lambda parameter: " = " in parameter)  # mypyc needs defaults last, even if keyword-only
    return f"    def __init__({', '.join(parameters)}) -> None: {'; '.join(assignments)}"


def _parse_keywords(call: ast.expr | None, function: str) -> dict[str, str] | None:
    """Return the source of each keyword argument, or ``None`` if *call* is not a call to *function*."""
    if not isinstance(call, ast.Call) or ast.unparse(call.func) != function:
        return None
    return {str(keyword.arg): ast.unparse(keyword.value) for keyword in call.keywords}
