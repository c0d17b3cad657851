"""Sets a context variable for the duration of a block."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")


@contextmanager
def set_within(variable: ContextVar[T], value: T) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        # `reset` fails if the garbage collector closes the caller's coroutine in another context.
        with suppress(ValueError):
            variable.reset(token)
