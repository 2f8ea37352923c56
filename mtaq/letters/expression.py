"""Compile template expressions, such as ``$a.b[4] * 2|number_format:2``, to functions of a ``RenderContext``.

Precedence, lowest first: ``or``, ``and``, ``not``, equality and ``=~``, comparison, ``+ -``, ``* / %``, ``|modifier``
(whose arguments are simple values). In conditions, a missing variable is empty or 0. Elsewhere, arithmetic on a missing
value gives a missing value, except that variables assigned by the template start at 0.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Mapping
from typing import Any

from mtaq.letters.modifiers import apply, matches
from mtaq.letters.values import Missing, Run, compare, is_true, number_of, text_of
from mtaq.model.errors import BadMessage

Value = Callable[[Run], Any]

_TOKEN = re.compile(
    r"""\s*(?:
    (?P<number>[0-9]+(?:\.[0-9]+(?:e[+-]?[0-9]{1,2})?)?)
    |\$(?P<variable>[^\W\d]\w*(?:-[^\W\d_]\w*)*)
    |\.(?P<member>\w+(?:-[^\W\d_]\w*)*)
    |(?P<text>"(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+'|[“„][^“”]*+[“”]|‘[^’]*+’)
    |(?P<word>[A-Za-z_]\w*)
    |(?P<sign>=>|=~|[!=]==?|<>|[<>]=?|&&|\|\||[-+*/%()\[\]:|!=])
    )""",
    re.VERBOSE | re.DOTALL,
)
_SPELLINGS = {
    "===": "==", "eq": "==", "!==": "!=", "<>": "!=", "ne": "!=", "neq": "!=", "gt": ">", "lt": "<", "gte": ">=",
    "ge": ">=", "lte": "<=", "le": "<=", "&&": "and", "||": "or", "!": "not", "mod": "%",
}  # fmt: skip
_CONSTANTS = {"true": True, "false": False, "null": ""}
_COMPARED: Mapping[str, Callable[[int, int], bool]] = {
    "==": operator.eq, "!=": operator.ne, ">": operator.gt, "<": operator.lt, ">=": operator.ge, "<=": operator.le,
}  # fmt: skip
_COMPUTED: Mapping[str, Callable[[Any, Any], Any]] = {
    "+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv, "%": operator.mod,
}  # fmt: skip
_LEVELS = (("or",), ("and",), ("not",), ("==", "!=", "=~"), (">", "<", ">=", "<="), ("+", "-"), ("*", "/", "%"))
_DEEPEST = 30


class ExpressionParser:
    """Parses the expression in one tag. ``assigned`` holds the variables that the template assigns."""

    def __init__(self, source: str, assigned: set[str], *, is_condition: bool = False) -> None:
        self._tokens: list[tuple[str, str]] = []
        position, source = 0, source.rstrip()
        while position < len(source):
            match = _TOKEN.match(source, position)
            if match is None:
                raise BadMessage(f"syntax error at {source[position:].strip()[:20]!r}")
            kind = str(match.lastgroup)
            word = match[kind]
            if kind in ("word", "sign") and _SPELLINGS.get(word.lower(), word.lower()) in _SIGNS:
                kind, word = "sign", _SPELLINGS.get(word.lower(), word.lower())
            self._tokens.append((kind, word))
            position = match.end()
        self._tokens.append(("end", ""))
        self._place = self._depth = 0
        self._assigned = assigned
        self._is_condition = is_condition

    def take(self, kind: str, *words: str) -> str | None:
        """Consume and return the next token if it matches *kind* and, if given, one of *choices*."""
        found, word = self._tokens[self._place]
        if found != kind or (words and word.lower() not in words):
            return None
        self._place += 1
        return word

    def need(self, kind: str, *words: str) -> str:
        """Consume a required token."""
        word = self.take(kind, *words)
        if word is None:
            found = self._tokens[self._place][1]
            raise BadMessage(f"{' or '.join(words) or kind} is expected, not {found[:20] or 'the end'!r}")
        return word

    def finished(self, value: Value) -> Value:
        """Check that no tokens remain, and return *value*."""
        self.need("end")
        return value

    def value(self, level: int = 0) -> Value:
        """Parse an expression of precedence *level* or higher."""
        if level == len(_LEVELS):
            return self._piped()
        signs = _LEVELS[level]
        if signs == ("not",):
            if self.take("sign", "not") is None:
                return self.value(level + 1)
            inner = self._deeper(lambda: self.value(level))
            return lambda run: not is_true(inner(run))
        left = self.value(level + 1)
        while (sign := self.take("sign", *signs)) is not None:
            left = self._binary(sign, left, self.value(level + 1))
        return left

    def _binary(self, sign: str, left: Value, right: Value) -> Value:
        if sign == "or":
            return lambda run: is_true(left(run)) or is_true(right(run))
        if sign == "and":
            return lambda run: is_true(left(run)) and is_true(right(run))
        if sign == "=~":
            return lambda run: matches(run, text_of(left(run) or ""), text_of(right(run)))
        if sign in _COMPARED:
            holds = _COMPARED[sign]
            return lambda run: holds(compare(left(run), right(run)), 0)
        return self._computed(sign, left, right)

    def _computed(self, sign: str, left: Value, right: Value) -> Value:
        compute, is_condition, assigned = _COMPUTED[sign], self._is_condition, self._assigned

        def result(run: Run) -> Any:
            run.spend(0)
            numbers = []
            for value in (left(run), right(run)):
                if isinstance(value, Missing) and not is_condition and value.name not in assigned:
                    return value
                number = number_of(value)
                if number is None and not is_condition:
                    raise BadMessage(f"both operands of {sign} must be numbers")
                numbers.append(number or 0)
            try:
                computed = compute(*numbers)
            except (ZeroDivisionError, OverflowError) as error:
                raise BadMessage(str(error)) from error
            if abs(computed) > 10**30:
                raise BadMessage("the result is too large")
            return int(computed) if computed == int(computed) else computed

        return result

    def _piped(self) -> Value:
        value = self._operand()
        while self.take("sign", "|") is not None:
            name, arguments = self.need("word").lower(), []
            while self.take("sign", ":") is not None:
                arguments.append(self._argument())
            value = _modified(value, name, arguments)
        return value

    def _argument(self) -> Value:
        if self.take("sign", "-") is not None:
            return _constant(-float(self.need("number")))
        return self._subscripted()

    def _operand(self) -> Value:
        if self.take("sign", "(") is not None:
            inner = self._deeper(self.value)
            self.need("sign", ")")
            return inner
        if self.take("sign", "-") is not None:
            inner = self._deeper(self._operand)
            return self._computed("-", lambda run: 0, inner)
        return self._subscripted()

    def _plain(self) -> Value:
        if (text := self.take("text")) is not None:
            constant: Any = re.sub(r"\\([\"'])", r"\1", text[1:-1])
        elif (number := self.take("number")) is not None:
            constant = float(number) if "." in number or len(number) > 18 else int(number)
        elif (word := self.take("word", *_CONSTANTS)) is not None:
            constant = _CONSTANTS[word.lower()]
        else:
            name = self.need("variable")
            return lambda run: _member(run, run.variables, name, name)
        return _constant(constant)

    def _subscripted(self) -> Value:
        start, value = self._place, self._plain()
        while True:
            if (name := self.take("member")) is not None:
                value = _inside(value, _constant(name), self._written(start))
            elif self.take("sign", "[") is not None:
                key = self._deeper(self.value)
                self.need("sign", "]")
                value = _inside(value, key, self._written(start))
            else:
                return value

    def _written(self, start: int) -> str:
        """Return the source text of the tokens since *start*, for error messages."""
        read = self._tokens[start : self._place]
        return "".join(f".{word}" if kind == "member" else word for kind, word in read)

    def _deeper(self, read: Callable[[], Value]) -> Value:
        self._depth += 1
        if self._depth > _DEEPEST:
            raise BadMessage("the expression is nested too deeply")
        value = read()
        self._depth -= 1
        return value


_SIGNS = {sign for level in _LEVELS for sign in level}


def _modified(value: Value, name: str, arguments: list[Value]) -> Value:
    return lambda run: apply(run, name, value(run), [argument(run) for argument in arguments])


def _constant(value: Any) -> Value:
    return lambda run: value


def _inside(value: Value, key: Value, path: str) -> Value:
    def found(run: Run) -> Any:
        holder = value(run)
        return holder if isinstance(holder, Missing) else _member(run, holder, key(run), path)

    return found


def _member(run: Run, holder: Any, name: Any, path: str) -> Any:
    """Look up *name* in *container*. ``null`` counts as missing; underscores also match dashes and spaces."""
    found = None
    if isinstance(holder, list):
        place = number_of(name)
        found = holder[int(place)] if place is not None and -len(holder) <= place < len(holder) else None
    elif isinstance(holder, dict):
        name = text_of(name)
        found = holder.get(name)
        if found is None and name not in holder:
            run.spend(len(holder))
            plain = _plain_name(name)
            found = next((value for key, value in holder.items() if _plain_name(key) == plain), None)
            if found is None and name.isdecimal() and int(name) < len(holder):
                found = list(holder.values())[int(name)]
    return Missing(path) if found is None else found


def _plain_name(name: str) -> str:
    return name.replace("-", "_").replace(" ", "_")
