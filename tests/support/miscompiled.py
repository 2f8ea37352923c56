"""Finds code that mypyc accepts, and that then does something else than in Python: docs/develop/compiled.md."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from compiling import MYPY_OPTIONS
from mypy import build, nodes, types
from mypy.main import process_options
from mypy.server.subexpr import get_subexpressions

from tests.support.sources import parse_file

Place = tuple[int, int, int | None]
_WAITS = ast.Await, ast.AsyncWith, ast.AsyncFor


def doubtful(files: Sequence[str]) -> list[str]:
    """Return ``file:line: expression`` for each such place in *files*."""
    sources, options = process_options([*MYPY_OPTIONS, "--no-incremental", "--cache-dir=/dev/null", *files])
    options.export_types = options.preserve_asts = True
    checked = build.build(sources, options)
    trees = {source: parse_file(Path(str(source.path))) for source in sources}
    changing = {
        node.attr
        for tree in trees.values()
        for function in _functions(tree)
        for node in ast.walk(function)
        if function.name != "__init__" and isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    }
    found = []
    for source, tree in trees.items():
        expressions = get_subexpressions(checked.files[source.module])
        narrowed = {
            (each.line, each.column, each.end_column) for each in expressions if _is_narrowed(each, checked.types)
        }
        places = [*_waits_with_an_exception(tree), *_final_floats(tree), *_deque_bases(tree)]
        for function in _functions(tree):
            places += [*_stale(function, narrowed, changing), *_one_name_for_two_errors(function)]
        found += [f"{source.path}:{place.lineno}: {ast.unparse(place)}" for place in places]
    return found


def _waits_with_an_exception(tree: ast.AST) -> list[ast.expr | ast.stmt]:
    """All other tasks would be handling that exception meanwhile, and some for ever."""
    handlers = [node for node in ast.walk(tree) if isinstance(node, ast.ExceptHandler)]
    endings = [line for node in ast.walk(tree) if isinstance(node, ast.Try) for line in node.finalbody]
    return [node for part in (*handlers, *endings) for node in ast.walk(part) if isinstance(node, _WAITS)]


def _deque_bases(tree: ast.AST) -> list[ast.expr]:
    """A compiled subclass of ``deque`` crashes the process."""
    bases = [base for node in ast.walk(tree) if isinstance(node, ast.ClassDef) for base in node.bases]
    return [base for base in bases if ast.unparse(base).partition("[")[0].endswith("deque")]


def _final_floats(tree: ast.Module) -> Iterator[ast.expr]:
    """A ``Final`` tuple of a fixed number of floats counts as not set."""
    for line in tree.body:
        if isinstance(line, ast.AnnAssign) and isinstance(line.value, ast.Tuple):
            has_floats = any(isinstance(getattr(node, "value", None), float) for node in ast.walk(line.value))
            if has_floats and "..." not in ast.unparse(line.annotation):
                yield line.target


def _one_name_for_two_errors(function: ast.AST) -> Iterator[ast.expr]:
    """The name keeps the type that it had first."""
    caught: dict[str, str] = {}
    for node in ast.walk(function):
        if isinstance(node, ast.ExceptHandler) and node.name and node.type:
            kinds = ast.unparse(node.type)
            if caught.setdefault(node.name, kinds) != kinds:
                yield node.type


def _functions(tree: ast.AST) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
    return [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]


def _is_narrowed(expression: nodes.Expression, known: Mapping[nodes.Expression, types.Type]) -> bool:
    declared = None
    if isinstance(expression, nodes.NameExpr) and isinstance(expression.node, nodes.Var):
        declared = expression.node.type
    elif isinstance(expression, nodes.MemberExpr):
        owner = types.get_proper_type(known.get(expression.expr))
        if isinstance(owner, types.Instance) and (member := owner.type.get(expression.name)):
            declared = member.type
    return declared is not None and expression in known and _kinds(known[expression]) < _kinds(declared)


def _kinds(union: types.Type) -> int:
    """Count what compiled code tells apart in a type; all words of a ``Literal`` are one string to it."""
    items = types.get_proper_types(types.flatten_nested_unions([union]))
    return len({item.fallback if isinstance(item, types.LiteralType) else item for item in items})


def _stale(function: ast.AST, narrowed: Collection[Place], changing: Collection[str]) -> Iterator[ast.expr]:
    """mypy goes on believing what it knows of an attribute, and sees a ``finally`` as behind the end of its ``try``."""
    inside = list(ast.walk(function))
    learned: dict[str, int] = {}  # the line in which an expression was last assigned, or looked at as it is declared
    for use in sorted((node for node in inside if isinstance(node, ast.Name | ast.Attribute)), key=_place):
        text = ast.unparse(use)
        if isinstance(use.ctx, ast.Store) or _place(use) not in narrowed:
            learned[text] = use.lineno
            continue
        since = learned.get(text, 0)
        for node in inside:
            if isinstance(node, ast.Try) and node.finalbody:
                is_stale = node.lineno < since < node.finalbody[0].lineno <= use.lineno <= (node.end_lineno or 0)
            elif isinstance(node, ast.Await | ast.Call) and isinstance(use, ast.Attribute) and use.attr in changing:
                is_stale = since < node.lineno and (node.end_lineno or 0) < use.lineno and _may_change(node, use)
            else:
                continue
            if is_stale:
                yield use
                break


def _may_change(node: ast.Await | ast.Call, use: ast.Attribute) -> bool:
    """Is it a wait, or a method of the attribute's owner?"""
    return isinstance(node, ast.Await) or ast.unparse(node.func).rpartition(".")[0] == ast.unparse(use.value)


def _place(node: ast.expr) -> Place:
    return node.lineno, node.col_offset, node.end_col_offset
