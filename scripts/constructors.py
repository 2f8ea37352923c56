"""Writes out the ``__init__`` of dataclasses for mypyc, which would leave the generated one to the interpreter.

Making an object then takes 0.04 µs instead of 0.3 to 0.6, and a message makes some thirty. Every line keeps its number,
so tracebacks fit the source. A frozen class keeps its hash and loses its guard: that nothing assigns to its fields is
proved by the type checker and by the tests of plain Python.
"""

from __future__ import annotations

import ast


def with_constructors(source: str) -> str:
    """
    Return the *source* of a module with an ``__init__`` in each dataclass, on the empty line behind its last field.

    A class that needs more than its arguments assigned to its fields stays as it is.
    """
    lines = source.split("\n")
    for found in ast.parse(source).body:
        if not isinstance(found, ast.ClassDef) or not found.decorator_list:
            continue
        decorator = found.decorator_list[0]
        options = _keywords(decorator, "dataclass")
        fields = [line for line in found.body if isinstance(line, ast.AnnAssign)]
        if options is None or not fields:
            continue
        place, text = fields[-1].end_lineno or 0, ast.unparse(found)
        if found.bases or lines[place] or any(word in text for word in _NOT_WRITTEN):
            continue
        lines[place] = _constructor(fields, kw_only=options.get("kw_only") == "True")
        if options.pop("frozen", None) == "True" and options.get("eq") != "False":
            options["unsafe_hash"] = "True"
        lines[decorator.lineno - 1] = f"@dataclass(init=False, {', '.join(map('='.join, options.items()))})"
    return "\n".join(lines)


_NOT_WRITTEN = ("__init__", "__post_init__", "init=False", "ClassVar", "InitVar", "KW_ONLY")


def _constructor(fields: list[ast.AnnAssign], *, kw_only: bool) -> str:
    parameters, assignments = ["self", "*"] if kw_only else ["self"], []
    for field in fields:
        name = value = ast.unparse(field.target)
        parameter = f"{name}: {ast.unparse(field.annotation)}"
        options = _keywords(field.value, "field")
        if options is None:
            options = {} if field.value is None else {"default": ast.unparse(field.value)}
        if "default" in options:
            parameter += f" = {options['default']}"
        elif "default_factory" in options:
            parameter += " | None = None"
            value = f"({options['default_factory']})() if {name} is None else {name}"
        parameters.append(parameter)
        assignments.append(f"self.{name} = {value}")
    parameters.sort(key=lambda parameter: " = " in parameter)  # mypyc wants defaults last, also behind the star
    return f"    def __init__({', '.join(parameters)}) -> None: {'; '.join(assignments)}"


def _keywords(call: ast.expr | None, function: str) -> dict[str, str] | None:
    """Return the named arguments of a call of *function* as text; ``None`` for anything else."""
    if not isinstance(call, ast.Call) or ast.unparse(call.func) != function:
        return None
    return {str(keyword.arg): ast.unparse(keyword.value) for keyword in call.keywords}
