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

from mtaq.model.errors import BadMessage
from mtaq.templating.modifiers import apply_modifier, matches
from mtaq.templating.values import Literal, RenderContext, Undefined, compare, is_true, to_number, to_text

Evaluator = Callable[[RenderContext], Any]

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
_OPERATOR_ALIASES = {
    "===": "==", "eq": "==", "!==": "!=", "<>": "!=", "ne": "!=", "neq": "!=", "gt": ">", "lt": "<", "gte": ">=",
    "ge": ">=", "lte": "<=", "le": "<=", "&&": "and", "||": "or", "!": "not", "mod": "%",
}  # fmt: skip
_CONSTANTS = {"true": True, "false": False, "null": ""}
_COMPARISONS: Mapping[str, Callable[[int, int], bool]] = {
    "==": operator.eq, "!=": operator.ne, ">": operator.gt, "<": operator.lt, ">=": operator.ge, "<=": operator.le,
}  # fmt: skip
_ARITHMETIC_OPERATORS: Mapping[str, Callable[[Any, Any], Any]] = {
    "+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv, "%": operator.mod,
}  # fmt: skip
_PRECEDENCE = (("or",), ("and",), ("not",), ("==", "!=", "=~"), (">", "<", ">=", "<="), ("+", "-"), ("*", "/", "%"))
_MAX_DEPTH = 30
#: Evaluation recurses once per operator, so a longer expression could overflow the stack.
_MAX_TOKENS = 1000
#: The cost of evaluating one token, in character equivalents. A step includes the first few.
_TOKEN_COST, _MAX_UNCHARGED_TOKENS = 10, 10


class ExpressionParser:
    """Parses the expression in one tag. ``assigned`` holds the variables that the template assigns."""

    def __init__(self, source: str, assigned_names: set[str], *, is_condition: bool = False) -> None:
        self._tokens: list[tuple[str, str]] = []
        position, source = 0, source.rstrip()
        while position < len(source):
            match = _TOKEN.match(source, position)
            if match is None:
                raise BadMessage(f"syntax error at {source[position:].strip()[:20]!r}")
            kind = str(match.lastgroup)
            token = match[kind]
            if kind in ("word", "sign") and _OPERATOR_ALIASES.get(token.lower(), token.lower()) in _OPERATORS:
                kind, token = "sign", _OPERATOR_ALIASES.get(token.lower(), token.lower())
            self._tokens.append((kind, token))
            if len(self._tokens) > _MAX_TOKENS:
                raise BadMessage(f"the expression has more than {_MAX_TOKENS} values and operators")
            position = match.end()
        self._tokens.append(("end", ""))
        self._position = self._depth = 0
        self._assigned_names = assigned_names
        self._is_condition = is_condition

    def accept(self, kind: str, *choices: str) -> str | None:
        """Consume and return the next token if it matches *kind* and, if given, one of *choices*."""
        token_kind, token = self._tokens[self._position]
        if token_kind != kind or (choices and token.lower() not in choices):
            return None
        self._position += 1
        return token

    def expect(self, kind: str, *choices: str) -> str:
        """Consume a required token."""
        token = self.accept(kind, *choices)
        if token is None:
            actual_token = self._tokens[self._position][1]
            raise BadMessage(f"expected {' or '.join(choices) or kind}, found {actual_token[:20] or 'the end'!r}")
        return token

    def expect_end(self, value: Evaluator) -> Evaluator:
        """Check that no tokens remain, and return *value*."""
        self.expect("end")
        if len(self._tokens) <= _MAX_UNCHARGED_TOKENS:
            return value
        cost = len(self._tokens) * _TOKEN_COST

        def evaluate(context: RenderContext) -> Any:
            context.spend(cost)
            return value(context)

        return evaluate

    def parse_expression(self, level: int = 0) -> Evaluator:
        """Parse an expression whose operators have at least the given precedence level."""
        if level == len(_PRECEDENCE):
            return self._parse_modifiers()
        operators = _PRECEDENCE[level]
        if operators == ("not",):
            if self.accept("sign", "not") is None:
                return self.parse_expression(level + 1)
            inner_expression = self._parse_nested(lambda: self.parse_expression(level))
            return lambda context: not is_true(inner_expression(context))
        left = self.parse_expression(level + 1)
        while (op := self.accept("sign", *operators)) is not None:
            left = self._build_binary(op, left, self.parse_expression(level + 1))
        return left

    def _build_binary(self, op: str, left: Evaluator, right: Evaluator) -> Evaluator:
        if op == "or":
            return lambda context: is_true(left(context)) or is_true(right(context))
        if op == "and":
            return lambda context: is_true(left(context)) and is_true(right(context))
        if op == "=~":
            return lambda context: matches(context, to_text(left(context) or ""), to_text(right(context)))
        if op in _COMPARISONS:
            return _compile_comparison(op, left, right)
        return self._build_arithmetic(op, left, right)

    def _build_arithmetic(self, op: str, left: Evaluator, right: Evaluator) -> Evaluator:
        compute, is_condition, assigned_names = _ARITHMETIC_OPERATORS[op], self._is_condition, self._assigned_names

        def evaluate(context: RenderContext) -> Any:
            context.spend(0)
            numbers = []
            for value in (left(context), right(context)):
                if isinstance(value, Undefined) and not is_condition and value.name not in assigned_names:
                    return value
                number = to_number(value)
                if number is None and (isinstance(value, str) or not is_condition):
                    raise BadMessage(f"both operands of {op} must be numbers")
                numbers.append(number or 0)
            try:
                result = compute(*numbers)
            except (ZeroDivisionError, OverflowError) as error:
                raise BadMessage(str(error)) from error
            if abs(result) > 10**30:
                raise BadMessage("the result of the expression is too large")
            return int(result) if result == int(result) else result

        return evaluate

    def _parse_modifiers(self) -> Evaluator:
        value = self._parse_operand()
        while self.accept("sign", "|") is not None:
            name, arguments = self.expect("word").lower(), []
            while self.accept("sign", ":") is not None:
                arguments.append(self._parse_argument())
            value = _compile_modifier_call(value, name, arguments)
        return value

    def _parse_argument(self) -> Evaluator:
        if self.accept("sign", "-") is not None:
            return _compile_constant(-float(self.expect("number")))
        return self._parse_subscripts()

    def _parse_operand(self) -> Evaluator:
        if self.accept("sign", "(") is not None:
            inner_expression = self._parse_nested(self.parse_expression)
            self.expect("sign", ")")
            return inner_expression
        if self.accept("sign", "-") is not None:
            inner_expression = self._parse_nested(self._parse_operand)
            return self._build_arithmetic("-", lambda context: 0, inner_expression)
        return self._parse_subscripts()

    def _parse_atom(self) -> Evaluator:
        if (text := self.accept("text")) is not None:
            constant: Any = Literal(re.sub(r"\\([\"'])", r"\1", text[1:-1]))
        elif (number := self.accept("number")) is not None:
            constant = float(number) if "." in number or len(number) > 18 else int(number)
        elif (token := self.accept("word", *_CONSTANTS)) is not None:
            constant = _CONSTANTS[token.lower()]
        else:
            name = self.expect("variable")
            return lambda context: _get_member(context, context.variables, name, name)
        return _compile_constant(constant)

    def _parse_subscripts(self) -> Evaluator:
        start, value = self._position, self._parse_atom()
        while True:
            if (name := self.accept("member")) is not None:
                value = _compile_subscript(value, _compile_constant(name), self._source_since(start))
            elif self.accept("sign", "[") is not None:
                key = self._parse_nested(self.parse_expression)
                self.expect("sign", "]")
                value = _compile_subscript(value, key, self._source_since(start))
            else:
                return value

    def _source_since(self, start: int) -> str:
        """Return the source text of the tokens since *start*, for error messages."""
        tokens = self._tokens[start : self._position]
        return "".join(f".{token}" if kind == "member" else token for kind, token in tokens)

    def _parse_nested(self, parse: Callable[[], Evaluator]) -> Evaluator:
        self._depth += 1
        if self._depth > _MAX_DEPTH:
            raise BadMessage("the expression is nested too deeply")
        value = parse()
        self._depth -= 1
        return value


_OPERATORS = {symbol for level in _PRECEDENCE for symbol in level}


def _compile_comparison(op: str, left: Evaluator, right: Evaluator) -> Evaluator:
    comparator, is_ordering = _COMPARISONS[op], op not in ("==", "!=")

    def evaluate(context: RenderContext) -> bool:
        values = left(context), right(context)
        context.spend(sum(len(value) for value in values if isinstance(value, str)))
        return comparator(compare(*values, is_ordering=is_ordering), 0)

    return evaluate


def _compile_modifier_call(value: Evaluator, name: str, arguments: list[Evaluator]) -> Evaluator:
    return lambda context: apply_modifier(context, name, value(context), [argument(context) for argument in arguments])


def _compile_constant(value: Any) -> Evaluator:
    return lambda context: value


def _compile_subscript(value: Evaluator, key: Evaluator, path: str) -> Evaluator:
    def evaluate(context: RenderContext) -> Any:
        container = value(context)
        return container if isinstance(container, Undefined) else _get_member(context, container, key(context), path)

    return evaluate


def _get_member(context: RenderContext, container: Any, name: Any, path: str) -> Any:
    """Look up *name* in *container*, treating ``null`` as missing. An underscore also matches a dash or a space."""
    member = None
    if isinstance(container, list):
        index = to_number(name)
        member = container[int(index)] if index is not None and -len(container) <= index < len(container) else None
    elif isinstance(container, dict):
        name = to_text(name)
        member = container.get(name)
        if member is None and name not in container:
            context.spend(len(container))
            normalized_name = _normalize_key(name)
            member = next((value for key, value in container.items() if _normalize_key(key) == normalized_name), None)
            if member is None and name.isdecimal() and int(name) < len(container):
                member = list(container.values())[int(name)]
    return Undefined(path) if member is None else member


def _normalize_key(name: str) -> str:
    return name.replace("-", "_").replace(" ", "_")
