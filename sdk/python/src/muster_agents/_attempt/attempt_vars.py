"""Context variables whose values apply to one attempt.

One task's code can run in the context of another task. For example, a shared client starts its reader in the first
handler that uses it, and that reader later calls the callbacks of other tasks.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar, Token
from typing import Any, Generic, TypeVar

from .._shared.context_vars import set_within

T = TypeVar("T")


class AttemptVar(Generic[T]):
    """A context variable that has its default value for every attempt but the one that has set it."""

    def __init__(self, name: str, *, default: T) -> None:
        self._variable: ContextVar[tuple[object, T]] = ContextVar(name)
        self._default = default

    def get(self, attempt: object) -> T:
        owner, value = self._variable.get((None, self._default))
        return value if owner is attempt else self._default

    def set(self, attempt: object, value: T) -> Token[Any]:
        return self._variable.set((attempt, value))

    def reset(self, token: Token[Any]) -> None:
        self._variable.reset(token)

    @contextmanager
    def within(self, attempt: object, value: T) -> Iterator[None]:
        with set_within(self._variable, (attempt, value)):
            yield
