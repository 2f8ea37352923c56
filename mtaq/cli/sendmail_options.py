"""Translate a sendmail command line into arguments for ``mtaq send``.

As with getopt, flags may be combined (``-ti``), values may be attached or separate, recipients may appear anywhere, and
``--`` ends the options. The options of Sendmail, Postfix, Exim, OpenSMTPD, sSMTP and msmtp are accepted; those that do
not apply to mtaq are dropped.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

#: Options that require a value, and options whose value is optional and must be attached (-q, -q30m).
_VALUED = frozenset("ABCDFLMNOPRVXabefhopr")
_MAYBE_VALUED = frozenset("EJdq")
#: Options without a value.
_FLAGS = frozenset("46GITUcgimnstv")
#: The options that mtaq implements. -r and -I are legacy forms of -f and -bi.
_READ = {letter: f"-{letter}" for letter in "FNRVbfqitv"} | {"r": "-f", "I": "-b=i"}
#: Long options whose value may be a separate argument.
_LONG_VALUED = frozenset(("--server", "--config"))


def spelled_out(arguments: Sequence[str]) -> list[str]:
    """Return *arguments* with combined options split, values attached, and all recipients at the end.

    Raises:
        ValueError: An option is unknown or lacks its value.
    """
    if list(arguments) == ["-h"]:  # with other arguments, -h is sendmail's hop count
        return ["--help"]
    options: list[str] = []
    recipients: list[str] = []
    rest = iter(arguments)
    for argument in rest:
        if argument == "--":
            recipients += rest
        elif argument.startswith("--"):
            options.append(argument)
            if argument in _LONG_VALUED:
                options.append(_value(argument, "", rest))
        elif argument.startswith("-") and argument != "-":
            options += _letters(argument[1:], rest)
        else:
            recipients.append(argument)
    return [*options, "--", *recipients]


def _letters(letters: str, rest: Iterator[str]) -> Iterator[str]:
    """Yield the options in *letters*; the value of the last one may be the next argument."""
    while letters:
        letter, letters = letters[0], letters[1:]
        if letter in _VALUED or letter in _MAYBE_VALUED:
            value = letters if letter in _MAYBE_VALUED else _value(f"-{letter}", letters, rest)
            if letter == "o" and value.startswith("i"):
                yield "-i"
            elif letter in _READ:
                yield f"{_READ[letter]}={value}"  # in this form the value may be anything
            return
        elif letter not in _FLAGS:
            raise ValueError(f"-{letter}: no such option")
        elif letter in _READ:
            yield _READ[letter]


def _value(option: str, behind: str, rest: Iterator[str]) -> str:
    value = behind or next(rest, None)
    if value is None:
        raise ValueError(f"{option}: expected a value")
    return value
