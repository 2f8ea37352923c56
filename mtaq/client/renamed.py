"""Backward compatibility for renamed keyword arguments."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


def renamed_arguments(**new_names: str) -> Callable[[F], F]:
    """Let a function accept former argument names, given as ``old="new"``."""

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            for old_name, new_name in new_names.items():
                if old_name in kwargs:
                    if new_name in kwargs:
                        raise TypeError(f"{old_name} is the former name of {new_name}; pass only one of them")
                    kwargs[new_name] = kwargs.pop(old_name)
            return function(*args, **kwargs)

        return cast(F, call)

    return decorate
