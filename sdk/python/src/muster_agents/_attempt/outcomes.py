"""Collects the answers to an attempt's questions and the results of its child tasks. Both are called
*outcomes*.

An outcome arrives in an event from the server, or together with the stored record of the question or call.

This module also counts how often the server has announced a steering message, which is user input for a
running task.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

from .._replay.frames import RecordPage
from .._replay.records import Record
from .._rest.api import path_of
from .._shared.documents import Answer, Child
from .._shared.errors import MusterError
from .._shared.values import timestamp_ms

if TYPE_CHECKING:
    from .attempt import Attempt

_CHILD_FIELDS = (
    "id",
    "capability",
    "status",
    "output",
    "output_omitted",
    "is_private",
    "error",
    "completed_at",
)


class Outcomes:
    def __init__(self, attempt: "Attempt") -> None:
        # Increases whenever a steering message may have arrived.
        self.message_notifications = 0
        # How many listeners are fetching steering messages (user input for a running task). The task must not
        # be parked during a fetch, or a message could stay unread.
        self.message_readers = 0
        self._attempt = attempt
        # These three dicts have keys of the form `question:<id>` or `child:<id>`.
        self._outcomes: dict[str, Answer | Child] = {}
        self._times: dict[str, int] = {}
        self._listeners: dict[str, Callable[[], None]] = {}

    def answer(self, id: str) -> Answer:
        """Returns the answer to a question, or an empty dict if it is not known yet."""
        return cast(Answer, self._outcomes.get(f"question:{id}", {}))

    def child(self, id: str) -> Child:
        """Returns the result of a child task, or an empty dict if it is not known yet."""
        return cast(Child, self._outcomes.get(f"child:{id}", {}))

    def time_of(self, name: str) -> int:
        """Returns the time at which the server stored a known outcome."""
        return self._times[name]

    def listen(self, name: str, listener: Callable[[], None]) -> None:
        """Calls `listener` once the outcome is known, which may be at once."""
        if name in self._outcomes:
            listener()
        else:
            self._listeners[name] = listener

    def answered(self, question: str, answer: Answer | None, at: str) -> None:
        """Stores an answer. The server leaves a large answer out of its event, so a missing answer is
        fetched.
        """
        self._attempt.seen["question_id"] = question
        if answer:
            self._store(f"question:{question}", answer, at)
        else:
            self.refresh_soon()

    def child_ended(self, child: Child) -> None:
        outcome = cast(Child, {name: child.get(name) for name in _CHILD_FIELDS})
        if self._store(f"child:{child['id']}", outcome, cast(str, child["completed_at"])):
            self._attempt.children.on_child_ended()

    def on_message_notification(self) -> None:
        self.message_notifications += 1
        self._attempt.changed.notify()

    async def refresh(self) -> None:
        """Fetches answers and child results from the server, in case their notifications were missed."""
        await self.read_records({"records": [], "next": 0}, waiting=True)

    def refresh_soon(self) -> None:
        """Runs `refresh` in the background.

        Errors are ignored. If an outcome stays missing, the waiting task eventually leaves this worker (it is
        parked). The worker that resumes the task then receives all outcomes with the task's records.
        """

        async def refresh() -> None:
            with suppress(MusterError):
                await self.refresh()

        if self._listeners:
            self._attempt.spawn(refresh())

    async def read_records(self, page: RecordPage, **query: Any) -> list[Record]:
        """Returns the records of this page and all later pages, and stores the outcomes that they include."""
        records: list[Record] = []
        while True:
            for record in page["records"]:
                outcome = record.pop("outcome", None)
                if outcome and "question" in record:
                    self.answered(record["question"], cast(Answer, outcome), record.pop("answered_at"))
                elif outcome:
                    self.child_ended(cast(Child, outcome))
            records += page["records"]
            if page["next"] is None:
                return records
            path = f"{path_of('tasks', self._attempt.task['id'])}/records"
            query["from"] = page["next"]
            page = await self._attempt.api.request("GET", path, **query)

    def _store(self, name: str, outcome: Answer | Child, at: str) -> bool:
        """Stores an outcome and calls its listener. Returns False if the outcome was already known."""
        if name in self._outcomes:
            return False
        self._outcomes[name] = outcome
        self._times[name] = timestamp_ms(at)
        if listener := self._listeners.pop(name, None):
            listener()
        return True
