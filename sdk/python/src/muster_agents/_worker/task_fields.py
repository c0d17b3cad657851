"""The attributes of a task that `Task` and `SyncTask` share. Reading them never waits."""

import asyncio
import functools
from dataclasses import dataclass
from typing import Any

from .._attempt.attempt import Attempt
from .._attempt.stopping import StopReason
from .._operations.cleanups import TaskOutcome, outcome_of
from .._operations.undos import Undoing, undoing_of
from .._rest.schedules import ScheduledBy, parse_timestamp
from .._shared.channels import ON_DIRECT, ON_DIRECT_FROM_PEERS
from .._shared.errors import library_fatal
from .._shared.file_values import TaskFile, files_of
from .._shared.values import Duration, Object, milliseconds


@dataclass(frozen=True)
class ClientUser:
    """An end user as the task's client describes it. Another owner's agent can choose `id` and `claims` freely."""

    client: str
    """The id of the agent that submitted the task."""
    id: str | None
    """The client's name for the end user."""
    claims: Object
    """The claims in the end user's token."""


class TaskFields:
    def __init__(self, attempt: Attempt) -> None:
        """:meta private:"""
        self._attempt = attempt
        self.id: str = attempt.task["id"]
        self.work_id: str = attempt.replay.task_ids[-1]
        """An id that stays the same when the task is retried. It is the id of the first task.

        A retry is a new task with a new `id`. Use `task.work_id` as a reference in other systems.
        """
        self.input: Any = attempt.task["input"]
        """The input that the client submitted."""
        fields = self.input if isinstance(self.input, dict) else {"text": self.input}
        self.text: str = fields["text"] if isinstance(fields.get("text"), str) else ""
        """The `text` field of the input. If the input is a string, this is the input itself."""
        self.options: Any = {} if fields.get("options") is None else fields["options"]
        """The `options` that the client submitted, or `{}` if there are none."""
        self.attempt: int = attempt.number
        """The number of the current attempt, starting at 1. An attempt is one run of the handler.

        During a long wait, the task is taken off the worker (parked). The number also increases when the task
        resumes after such a wait.
        """
        self.metadata: Any = {} if attempt.task.get("metadata") is None else attempt.task["metadata"]
        """The custom metadata that the client attached to the task."""
        self.tags: dict[str, str] = attempt.task.get("tags") or {}
        """The tags of the task. Tags come from the client, the parent task or the end user's token."""
        self.conversation: str | None = attempt.conversation
        """The name of the conversation, if this task is a conversation turn."""
        self.is_instruction: bool = attempt.task.get("is_instruction", False)
        """True if this turn's message is hidden from the end user.

        The end user does not see messages that come from `Conversation.instruct`, `task.post` or a schedule.
        """
        schedule = attempt.task.get("schedule")
        self.scheduled_by: ScheduledBy | None = (
            ScheduledBy(schedule["name"], parse_timestamp(schedule["due_at"])) if schedule else None
        )
        """The schedule that started this task, if any."""
        self.price: str | None = attempt.task.get("price")
        """The price that the client pays when the task completes, as a decimal string."""
        self.up_to: str | None = attempt.task.get("up_to")
        """The maximum total that the handler can charge with `task.charge`, as a decimal string.

        In a retry, `up_to` is reduced by the amount already charged. For example, if `up_to` was 5 and the failed
        task charged 2, the retry can charge 3.
        """
        # The trigger is the message, offer or vote from which the server created this task, if any.
        trigger = attempt.task.get("trigger", {})
        # Only the server sets a trigger, so a client cannot pose as a peer by submitting metadata.
        is_direct_message = bool(trigger) and attempt.task["capability"] in (ON_DIRECT, ON_DIRECT_FROM_PEERS)
        origin: Object = self.metadata if is_direct_message and isinstance(self.metadata, dict) else {}
        self.sender: str | None = None if "peer_id" in origin else trigger.get("from_agent_id")
        """The id of the agent that sent the message, made the offer or opened the vote.

        `task.sender` is set only in handlers that you register with `Worker.on`. It is None for a direct message from a
        peer that is not an agent.
        """
        self.peer: str | None = origin.get("peer_id", f"agent-{self.sender}") if is_direct_message else None
        """In the handler for "direct", the sender's peer id, to which `task.send_to_peer` can reply."""
        self.peer_metadata: Object = origin.get("peer_metadata") or {}
        """The public metadata of `task.peer`, or `{}`."""
        self.message_id: str | None = trigger.get("message_id")
        """The id of the message that this task handles. It is set only in message handlers."""
        self.moved: bool = attempt.has_moved
        """True if a different worker ran the previous attempt or the previous conversation turn.

        If `task.moved` is true, files that the previous worker saved to its disk may be missing. Muster treats workers
        with the same `name` as one worker.
        """
        self.outcome: TaskOutcome | None = outcome_of(attempt)
        """In a cleanup handler, this is the outcome of the task that called `defer`.

        For example, a booking task registers a cleanup with `task.defer`. In the cleanup's handler, `task.outcome`
        contains the booking task's status and its result or error.
        """

    @functools.cached_property
    def user(self) -> str | None:
        """The id of the end user that the task belongs to.

        It is None if another owner's agent submitted the task, unless your agent's `takes_work_from` lists that
        agent. The value is then in `client_user`.
        """
        return None if self._attempt.has_untrusted_user else self._attempt.task["external_client"]

    @functools.cached_property
    def claims(self) -> Object:
        """The custom values (`claims`) that your backend put in the end user's token.

        The end user cannot forge the values in `task.claims`, so you can use them for authorization. Like `user`,
        they are empty for another owner's task.
        """
        return {} if self._attempt.has_untrusted_user else self._attempt.task.get("claims") or {}

    @functools.cached_property
    def client_user(self) -> ClientUser | None:
        """The end user that the client has named, whoever owns the client. It is None if there is no end user."""
        user = self._attempt.task["external_client"]
        claims = self._attempt.task.get("claims") or {}
        return ClientUser(self.client, user, claims) if user or claims else None

    @functools.cached_property
    def client(self) -> str:
        """The id of the agent that submitted the task."""
        return self._attempt.task["client_agent_id"]

    @functools.cached_property
    def files(self) -> list[TaskFile]:
        """The files that are attached to this turn's message.

        For a task outside a conversation, the list contains all files in the input.
        """
        return files_of(self._attempt.task["input"])

    @functools.cached_property
    def undoing(self) -> Undoing | None:
        """In a handler that a step names in its `undo` option, this describes the step to undo."""
        return undoing_of(self._attempt)

    @property
    def cancelled(self) -> bool:
        """True if this run of the handler has been stopped.

        Python cannot interrupt a thread. A long-running thread should therefore check `task.cancelled` regularly, and
        return if it is true.
        """
        return self._attempt.has_ended

    @property
    def stop_reason(self) -> StopReason | None:
        """The reason why the handler is being interrupted, or None if it is not.

        You can read `task.stop_reason` in the handler's `finally` blocks.
        """
        return self._attempt.stop.reason

    def wait_for_stop(self, timeout: Duration | None = None) -> StopReason | None:
        """Blocks the current thread until the handler is stopped or `timeout` expires. Returns `stop_reason`."""
        if asyncio._get_running_loop() is self._attempt.loop:
            raise library_fatal(
                "wait_for_stop() would block the event loop: call it in a plain `def` function, not in an "
                "`async def` function"
            )
        self._attempt.stop.ended.wait(None if timeout is None else milliseconds(timeout) / 1000)
        return self.stop_reason
