"""Finds code that mypyc accepts but compiles with different behaviour. See docs/develop/compiled.md."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from compiling import MYPY_OPTIONS
from mypy import build, nodes, types
from mypy.main import process_options
from mypy.server.subexpr import get_subexpressions

from tests.support.sources import parse_file

Position = tuple[int, int, int | None]
_AWAIT_NODES = ast.Await, ast.AsyncWith, ast.AsyncFor


def find_miscompiled(files: Sequence[str]) -> list[str]:
    """Return ``file:line: expression`` for each suspect construct in *files*."""
    sources, options = process_options([*MYPY_OPTIONS, "--no-incremental", "--cache-dir=/dev/null", *files])
    options.export_types = options.preserve_asts = True
    checked = build.build(sources, options)
    trees = {source: parse_file(Path(str(source.path))) for source in sources}
    mutable_attributes = {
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
        suspects = [*_awaits_in_handlers(tree), *_final_floats(tree), *_deque_bases(tree)]
        for function in _functions(tree):
            suspects += [*_stale_narrowings(function, narrowed, mutable_attributes), *_reused_exception_names(function)]
        found += [f"{source.path}:{place.lineno}: {ast.unparse(place)}" for place in suspects]
    return found


def _awaits_in_handlers(tree: ast.AST) -> list[ast.expr | ast.stmt]:
    """Find awaits in ``except`` and ``finally``, which leak the active exception to other tasks, sometimes for good."""
    handlers = [node for node in ast.walk(tree) if isinstance(node, ast.ExceptHandler)]
    finalizers = [line for node in ast.walk(tree) if isinstance(node, ast.Try) for line in node.finalbody]
    return [node for part in (*handlers, *finalizers) for node in ast.walk(part) if isinstance(node, _AWAIT_NODES)]


def _deque_bases(tree: ast.AST) -> list[ast.expr]:
    """A compiled subclass of ``deque`` crashes the process."""
    bases = [base for node in ast.walk(tree) if isinstance(node, ast.ClassDef) for base in node.bases]
    return [base for base in bases if ast.unparse(base).partition("[")[0].endswith("deque")]


def _final_floats(tree: ast.Module) -> Iterator[ast.expr]:
    """Find ``Final`` fixed-length tuples of floats, which compiled code treats as unset."""
    for line in tree.body:
        if isinstance(line, ast.AnnAssign) and isinstance(line.value, ast.Tuple):
            has_floats = any(isinstance(getattr(node, "value", None), float) for node in ast.walk(line.value))
            if has_floats and "..." not in ast.unparse(line.annotation):
                yield line.target


def _reused_exception_names(function: ast.AST) -> Iterator[ast.expr]:
    """Find names bound to different exception types. A compiled variable keeps its first type."""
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
    return (
        declared is not None
        and expression in known
        and _count_runtime_types(known[expression]) < _count_runtime_types(declared)
    )


def _count_runtime_types(union: types.Type) -> int:
    """Count the types that compiled code distinguishes in a union. All string ``Literal`` values count as one."""
    items = types.get_proper_types(types.flatten_nested_unions([union]))
    return len({item.fallback if isinstance(item, types.LiteralType) else item for item in items})


def _stale_narrowings(
    function: ast.AST, narrowed: Collection[Position], mutable_attributes: Collection[str]
) -> Iterator[ast.expr]:
    """Find outdated type narrowing: mypy assumes that attributes don't change, and that a ``try`` body completes."""
    inside = list(ast.walk(function))
    last_known: dict[str, int] = {}  # the line where each expression was last assigned, or read without narrowing
    for use in sorted((node for node in inside if isinstance(node, ast.Name | ast.Attribute)), key=_position):
        text = ast.unparse(use)
        if isinstance(use.ctx, ast.Store) or _position(use) not in narrowed:
            last_known[text] = use.lineno
            continue
        since = last_known.get(text, 0)
        for node in inside:
            if isinstance(node, ast.Try) and node.finalbody:
                is_stale = node.lineno < since < node.finalbody[0].lineno <= use.lineno <= (node.end_lineno or 0)
            elif (
                isinstance(node, ast.Await | ast.Call)
                and isinstance(use, ast.Attribute)
                and use.attr in mutable_attributes
            ):
                is_stale = since < node.lineno and (node.end_lineno or 0) < use.lineno and _may_change(node, use)
            else:
                continue
            if is_stale:
                yield use
                break


def _may_change(node: ast.Await | ast.Call, use: ast.Attribute) -> bool:
    """Return whether *node* is an await, or a method call on the attribute's owner."""
    return isinstance(node, ast.Await) or ast.unparse(node.func).rpartition(".")[0] == ast.unparse(use.value)


def _position(node: ast.expr) -> Position:
    return node.lineno, node.col_offset, node.end_col_offset
