"""Tell from a script's bytecode what it does with an attribute that it has just read.

On plain mail, ``message.html = BANNER + message.html`` and ``if not message.html: message.html = TEMPLATE`` make the
same calls. A subclass of ``str`` could tell them apart too, but libraries such as xmlrpc and PyYAML reject one.
"""

from __future__ import annotations

import dis
from functools import lru_cache
from types import CodeType
from typing import Literal

#: The value is only tested or logged, starts a new value, or has any other use, including one that is not understood.
Usage = Literal["condition", "start", "other"]


@lru_cache(maxsize=256)
def classify_read(code: CodeType, offset: int) -> Usage:
    """Return the usage of the value that the instruction at *offset* loads."""
    instructions = [each for each in dis.get_instructions(code) if each.offset > offset]
    earlier = [each.argval for each in dis.get_instructions(code) if each.offset < offset and "LOAD" in each.opname]
    if earlier[-2:-1] in (["bool"], ["len"]):
        return "condition"
    # A call whose result is dropped only logs or saves the value, unless it may do the assignment or build a string.
    assigns_html = any(each.opname == "STORE_ATTR" and each.argval == "html" for each in instructions)
    may_use_calls = not assigns_html or not {"append", "extend", "insert", "feed", "getvalue"}.isdisjoint(code.co_names)
    usages: set[Usage] = set()
    variables: dict[str, Usage] = {}  # those that hold the value, or something made of it

    def follow(index: int, depth: int, *, is_start: bool) -> None:
        usage, last = _follow_value(instructions[index:], depth, is_start=is_start)
        if last is not None and last.opname == "STORE_FAST":
            variables[last.argval] = usage
        elif last is None or last.opname != "POP_TOP" or may_use_calls:
            usages.add(usage)

    follow(0, 0, is_start=True)
    for index, instruction in enumerate(instructions, 1):
        if "LOAD_FAST" in instruction.opname:
            names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
            for depth, name in enumerate(reversed(names)):
                if name in variables:
                    follow(index, depth, is_start=variables[name] == "start")
    return "other" if "other" in usages else "start" if "start" in usages else "condition"


def _follow_value(
    instructions: list[dis.Instruction], depth: int, *, is_start: bool
) -> tuple[Usage, dis.Instruction | None]:
    """Follow the value that has *depth* others above it on the stack, and its results, to the end of the statement.

    Returns:
        The usage, and the instruction that stores or drops the result, if any.
    """
    is_kept = False
    for index, instruction in enumerate(instructions):
        name = instruction.opname
        is_kept = is_kept or name == "COPY" or name.endswith("_OR_POP")  # as in ``value or default``
        if "JUMP" in name and "_IF_" in name and depth == 0:
            # ``value or ""`` and ``value if value else ""`` are just the value.
            rest = (each for each in instructions[index + 1 :] if each.opname not in ("POP_TOP", "NOT_TAKEN"))
            default = next((each for each in rest if is_kept or each.offset >= instruction.argval), instruction)
            is_expression = is_kept or not any(
                each.opname == "STORE_ATTR" and each.offset < default.offset and _get_line(each) != _get_line(default)
                for each in instructions
            )
            return "other" if default.argval == "" and is_expression else "condition", None
        if (name in ("COMPARE_OP", "CONTAINS_OP") and depth <= 1) or (name == "UNARY_NOT" and depth == 0):
            return "other" if is_kept else "condition", None
        if name.startswith(("STORE_", "RETURN_", "YIELD_", "POP_TOP")):
            is_target = depth == 0 and not is_kept
            is_assigned = name == "STORE_ATTR" or (name == "STORE_FAST" and is_target)
            return "start" if is_start and is_assigned else "other", instruction if is_target else None
        if name in ("SWAP", "GET_ITER") or name.startswith("UNPACK_"):  # the value may go to another target
            is_kept = True
        if name != "COPY":
            depth += dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
        if depth < 0:  # it was combined with an earlier value
            depth, is_start = 0, False
    return "other", None


def _get_line(instruction: dis.Instruction) -> int | None:
    return None if instruction.positions is None else instruction.positions.lineno
