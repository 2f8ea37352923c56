"""Translate a sendmail command line into arguments for ``mtaq send``.

As with getopt, flags may be combined (``-ti``), values may be attached or separate, recipients may appear anywhere, and
``--`` ends the options. The options of Sendmail, Postfix, Exim, OpenSMTPD, sSMTP and msmtp are accepted; those that do
not apply to mtaq are dropped.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

#: Options that require a value, and options whose value is optional and must be attached (-q, -q30m).
_OPTIONS_WITH_VALUE = frozenset("ABCDFLMNOPRVXabefhopr")
_OPTIONS_WITH_OPTIONAL_VALUE = frozenset("EJdq")
#: Options without a value.
_FLAGS = frozenset("46GITUcgimnstv")
#: The options that mtaq implements. -r and -I are legacy forms of -f and -bi.
_SUPPORTED_OPTIONS = {letter: f"-{letter}" for letter in "FNRVbfqitv"} | {"r": "-f", "I": "-b=i"}
#: Long options whose value may be a separate argument.
_LONG_OPTIONS_WITH_VALUE = frozenset(
    ("--server", "--config", "--username", "--password-file", "--security", "--ca-file")
)


def normalize_arguments(arguments: Sequence[str]) -> list[str]:
    """Return *arguments* with combined options split, values attached, and all recipients at the end.

    Raises:
        ValueError: An option is unknown or lacks its value.
    """
    if list(arguments) == ["-h"]:  # with other arguments, -h is sendmail's hop count
        return ["--help"]
    options: list[str] = []
    recipients: list[str] = []
    remaining_arguments = iter(arguments)
    for argument in remaining_arguments:
        if argument == "--":
            recipients += remaining_arguments
        elif argument in ("-au", "-ap", "-am"):  # sSMTP's login options, whose value would become a recipient
            raise ValueError(f"{argument}: to log in, use --username and --password-file")
        elif argument.startswith("--"):
            options.append(argument)
            if argument in _LONG_OPTIONS_WITH_VALUE:
                options.append(_read_option_value(argument, "", remaining_arguments))
        elif argument.startswith("-") and argument != "-":
            options += _split_short_options(argument[1:], remaining_arguments)
        else:
            recipients.append(argument)
    return [*options, "--", *recipients]


def _split_short_options(letters: str, remaining_arguments: Iterator[str]) -> Iterator[str]:
    """Split combined short options such as ``-ti``. The last option may take the next argument as its value."""
    while letters:
        letter, letters = letters[0], letters[1:]
        if letter in _OPTIONS_WITH_VALUE or letter in _OPTIONS_WITH_OPTIONAL_VALUE:
            value = (
                letters
                if letter in _OPTIONS_WITH_OPTIONAL_VALUE
                else _read_option_value(f"-{letter}", letters, remaining_arguments)
            )
            if letter == "o" and value.startswith("i"):
                yield "-i"
            elif letter in _SUPPORTED_OPTIONS:
                yield f"{_SUPPORTED_OPTIONS[letter]}={value}"  # in this form the value may be anything
            return
        elif letter not in _FLAGS:
            raise ValueError(f"-{letter}: no such option")
        elif letter in _SUPPORTED_OPTIONS:
            yield _SUPPORTED_OPTIONS[letter]


def _read_option_value(option: str, attached_value: str, remaining_arguments: Iterator[str]) -> str:
    value = attached_value or next(remaining_arguments, None)
    if value is None:
        raise ValueError(f"{option}: expected a value")
    return value
