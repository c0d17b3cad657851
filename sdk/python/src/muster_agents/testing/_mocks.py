"""Notices a step's mock whose name is misspelt or outdated, so that the real function runs instead."""

import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

_LISTED_MAX = 10


class StepMocks(Mapping[str, Callable[..., Any]]):
    """The mocks of one worker. They remember which steps the worker has looked up."""

    def __init__(self, mocks: Mapping[str, Callable[..., Any]]) -> None:
        self._mocks = mocks
        self.used: set[str] = set()
        self.missing: set[str] = set()

    def __getitem__(self, name: str) -> Callable[..., Any]:
        (self.used if name in self._mocks else self.missing).add(name)
        return self._mocks[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._mocks)

    def __len__(self) -> int:
        return len(self._mocks)


def report_unused_mocks(all_mocks: list[StepMocks]) -> None:
    """Reports the mocks that no worker used, but only if their worker has reached a step without a mock."""
    used = {name for mocks in all_mocks for name in mocks.used}
    for mocks in all_mocks:
        unused = set(mocks) - used
        if unused and mocks.missing:
            message = (
                f"No step used the mocks {_listed(unused)}, and the steps {_listed(mocks.missing)} had no mock. "
                "Check the names in `steps`, because a step without a mock runs its real function."
            )
            # pytest hides the log of a passing test, but lists its warnings. Unlike `warn`, `showwarning`
            # cannot fail a test that turns warnings into errors.
            warnings.showwarning(UserWarning(message), UserWarning, "muster_agents.testing", 0)


def _listed(names: set[str]) -> str:
    return ", ".join(map(repr, sorted(names)[:_LISTED_MAX])) + (", ..." if len(names) > _LISTED_MAX else "")
