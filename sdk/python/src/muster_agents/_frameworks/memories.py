"""Reads and saves an agent's memory, for handlers that run several agents in one turn."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary

from .._attempt.attempt import Attempt
from .._attempt.new_mistakes import fail_if_new
from .._operations.task_files import fetch_turns
from .._shared.errors import library_fatal
from .._shared.option_names import inapplicable_option
from .._shared.values import now_ms
from .._worker.task import Task

# The memory names of the runs that have not ended.
_names_in_use: WeakKeyDictionary[Attempt, set[str]] = WeakKeyDictionary()


def reject_nested_memory(attempt: Attempt, memory: object) -> None:
    """Call this for a run inside a step or another run, which cannot save a memory."""
    if isinstance(memory, str) and attempt.task.get("conversation_id"):
        fail_if_new(attempt, inapplicable_option("memory", "run() was called inside a step or another run"))


@contextmanager
def using_memory(attempt: Attempt, name: str | None, *, has_own_input: bool) -> Iterator[None]:
    """Surrounds a run that saves the memory `name`. Fails the task if that would overwrite another run's messages."""
    if name is None or not attempt.task.get("conversation_id"):
        yield
        return

    names = _names_in_use.setdefault(attempt, set())
    # Only a run with its own input continues from what an earlier run of this turn has saved.
    if name in names or (not has_own_input and name in attempt.states):
        message = (
            f"two calls to run() in one turn would overwrite each other's memory {name!r}. Pass a different "
            "`memory` name to each call, or pass `memory=None`"
        )
        fail_if_new(attempt, library_fatal(message))

    names.add(name)
    try:
        yield
    finally:
        names.discard(name)


async def log_missing_memory(attempt: Attempt, name: str) -> None:
    """Call this if no turn has saved the memory `name`.

    The server does not list a conversation's memories, so the line cannot name the unused one.
    """
    if not attempt.task.get("conversation_id"):
        return

    turns = await fetch_turns(attempt, after=None, last=None)
    if any(turn["status"] == "completed" for turn in turns[:-1]):
        text = (
            f"No earlier turn has saved the memory {name!r}. If you have renamed the agent, its old memory is "
            "unused. To keep using it, pass its name to run() as `memory`."
        )
        attempt.replay.logs.add(attempt.scope(), "warning", text, now_ms())


class SavedMemory:
    """One run's use of the state that has this name."""

    def __init__(self, task: Task, name: str) -> None:
        self.name = name
        self._task = task
        # What an earlier run of this turn has saved, if this run continues from it.
        self._continued: Any = None

    async def read(self, *, has_own_input: bool) -> Any:
        """Returns the state. A run with its own input continues where an earlier run of this turn has ended.

        A run that reads the conversation cannot do that, because the earlier run has answered the message already.
        """
        if has_own_input and self._task._attempt.task.get("conversation_id"):
            self._continued = self._task._attempt.states.get(self.name)
        if self._continued is not None:
            return self._continued

        if not (state := await self._task.state(self.name)):
            await log_missing_memory(self._task._attempt, self.name)
        return state

    def save(self, state: Any, *, on_conflict: Any = None) -> None:
        """Saves the state. If that would discard the messages of another run, `on_conflict` takes its place.

        Such a conflict occurs only in a replay, where `using_memory` lets a recorded run pass.
        """
        attempt = self._task._attempt
        # Only a conversation has a next turn that could read the state.
        if not attempt.task.get("conversation_id"):
            return

        if on_conflict is not None and attempt.states.get(self.name) is not self._continued:
            state = on_conflict
        self._task.keep(state, self.name)
