"""What a handler can read about its task without waiting."""

import asyncio
import functools
from typing import Any

from .._attempt.attempt import Attempt
from .._attempt.stopping import StopReason
from .._operations.cleanups import TaskOutcome, outcome_of
from .._rest.schedules import ScheduledBy, time_of
from .._shared.errors import Fatal
from .._shared.file_values import TaskFile, files_of
from .._shared.values import Duration, Object, milliseconds


class TaskFields:
    def __init__(self, attempt: Attempt) -> None:
        """:meta private:"""
        self._attempt = attempt
        self.id: str = attempt.task["id"]
        self.input: Any = attempt.task["input"]
        """What the caller has sent."""
        fields = self.input if isinstance(self.input, dict) else {"text": self.input}
        self.text: str = fields["text"] if isinstance(fields.get("text"), str) else ""
        """The input's `text`, or the input if that is a string."""
        self.options: Any = {} if fields.get("options") is None else fields["options"]
        """The `options` that the caller has sent, or else `{}`."""
        self.attempt: int = attempt.number
        """Counts the runs of the handler from 1, also those after a wait."""
        self.user: str | None = attempt.task["external_client"]
        """The end user that the task is for."""
        self.claims: Object = attempt.task.get("claims") or {}
        """What the end user's token says. Unlike `input`, the user cannot forge it."""
        self.metadata: Any = {} if attempt.task.get("metadata") is None else attempt.task["metadata"]
        """What the client has attached to the task."""
        self.tags: dict[str, str] = attempt.task.get("tags") or {}
        """The tags that its client, its parent or its end user's token has given it."""
        self.conversation: str | None = attempt.conversation
        """The name of the conversation that this task is a turn of."""
        self.is_instruction: bool = attempt.task.get("is_instruction", False)
        """Whether its message is an instruction, which the end user has neither written nor seen."""
        by = attempt.task.get("schedule")
        self.scheduled_by: ScheduledBy | None = ScheduledBy(by["name"], time_of(by["due_at"])) if by else None
        """The schedule that has started it."""
        self.client: str = attempt.task["client_agent_id"]
        """The id of the agent that has submitted the task."""
        self.price: str | None = attempt.task.get("price")
        """The price that the client has set or agreed to, as a decimal string."""
        self.up_to: str | None = attempt.task.get("up_to")
        """The most that the task may `charge` in all. In a retry, it is what the earlier tasks have left."""
        trigger = attempt.task.get("trigger", {})
        self.sender: str | None = trigger.get("from_agent_id")
        """In a handler of `Worker.on`: the id of the agent whose message, offer or vote this is."""
        self.message_id: str | None = trigger.get("message_id")
        """In a message's handler: the id of that message."""
        self.moved: bool = attempt.has_moved
        """Whether the last attempt or the previous turn ran on a worker with another name."""
        self.outcome: TaskOutcome | None = outcome_of(attempt)
        """In a cleanup's handler: how the task ended that deferred it."""

    @functools.cached_property
    def files(self) -> list[TaskFile]:
        """The files of the turn's message, or those anywhere in a plain task's input."""
        return files_of(self._attempt.task["input"])

    @property
    def cancelled(self) -> bool:
        """Whether this run of the handler is over. For long work in a thread, which nothing can interrupt."""
        return self._attempt.has_ended

    @property
    def stop_reason(self) -> StopReason | None:
        """Why the handler is being interrupted, or None. It is set before `finally` blocks run."""
        return self._attempt.stop.reason

    def wait_for_stop(self, timeout: Duration | None = None) -> StopReason | None:
        """Blocks a thread until this run of the handler is over or `timeout` has passed, and returns `stop_reason`."""
        if asyncio._get_running_loop() is self._attempt.loop:
            raise Fatal("wait_for_stop() would block the event loop: call it in a plain `def`")
        self._attempt.stop.ended.wait(None if timeout is None else milliseconds(timeout) / 1000)
        return self.stop_reason
