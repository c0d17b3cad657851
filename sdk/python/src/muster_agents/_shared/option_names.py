"""Rejects the options that a function does not know or cannot honour."""

import difflib
import functools
import inspect
from collections.abc import Callable, Collection, Mapping
from typing import Any, TypeVar

from .errors import RejectedOption

Class = TypeVar("Class", bound=type)


def _rejection(name: str, message: str) -> RejectedOption:
    return RejectedOption(message, "invalid_payload", {"field": name})


def check_option_names(subject: str, options: Mapping[str, Any], known: Collection[str]) -> None:
    """Raises `RejectedOption` for an unknown option. `subject` says what takes the options, such as "a task"."""
    for name in options:
        if name in known:
            continue
        nearest = difflib.get_close_matches(name.lower(), known, n=1)
        advice = (
            f"Did you mean {nearest[0]!r}?" if nearest else f"The options are {', '.join(sorted(known))}."
        )
        raise _rejection(name, f"{name!r} is not an option of {subject}. {advice}")


def inapplicable_option(name: str, reason: str) -> RejectedOption:
    """Returns the error for a known option that cannot apply to a call."""
    return _rejection(name, f"The option `{name}` has no effect, because {reason}. Remove it.")


def keywords_of(function: Callable[..., Any]) -> set[str]:
    """Returns the names of the parameters that a caller can pass by keyword."""
    parameters = inspect.signature(function).parameters.values()
    named = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return {parameter.name for parameter in parameters if parameter.kind in named} - {"self"}


def checks_option_names(cls: Class) -> Class:
    """Applies `check_option_names` to a class's constructor, and to its public methods that have optional parameters.

    Python's own `TypeError` would not suggest a name, and a handler would be retried after it. A method with
    `**options` must check those itself.
    """
    for name, method in list(vars(cls).items()):
        is_public = name == "__init__" or not name.startswith("_")
        if is_public and inspect.isfunction(method) and _has_only_named_options(method):
            subject = cls.__name__ if name == "__init__" else f"{name}()"
            setattr(cls, name, _with_check(subject, method))
    return cls


def _has_only_named_options(method: Callable[..., Any]) -> bool:
    has_defaults = bool(method.__defaults__ or method.__kwdefaults__)
    return has_defaults and not method.__code__.co_flags & inspect.CO_VARKEYWORDS


def _with_check(subject: str, method: Callable[..., Any]) -> Callable[..., Any]:
    known = keywords_of(method)

    def call(*args: Any, **options: Any) -> Any:
        check_option_names(subject, options, known)
        return method(*args, **options)

    async def call_async(*args: Any, **options: Any) -> Any:
        return await call(*args, **options)

    return functools.wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)
