"""Reads and saves an agent's memory, for handlers that run several agents in one turn."""

from typing import Any

from .._shared import warnings
from .._worker.task import Task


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
        return await self._task.state(self.name) if self._continued is None else self._continued

    def save(self, state: Any, *, on_conflict: Any = None) -> None:
        """Saves the state. If that would discard the messages of another run, `on_conflict` takes its place."""
        attempt = self._task._attempt
        # Only a conversation has a next turn that could read the state.
        if not attempt.task.get("conversation_id"):
            return

        if attempt.states.get(self.name) is not self._continued:
            attempt.warn(warnings.memory_conflict(self.name))
            state = state if on_conflict is None else on_conflict
        self._task.keep(state, self.name)
