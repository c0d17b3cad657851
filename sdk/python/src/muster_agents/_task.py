"""The task that a handler gets."""

import functools
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Literal, ParamSpec, TypeVar, overload

from . import _waits
from ._api import path_of
from ._attempt import Attempt, checked_json
from ._errors import Fatal
from ._history import History
from ._steps import run_step
from ._threads import in_thread
from ._values import Duration, Object, as_text, without_none

P = ParamSpec("P")
T = TypeVar("T")
Respondent = Literal["client", "owner"]


class TaskFields:
    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self.id: str = attempt.task["id"]
        self.input: Any = attempt.task["input"]
        fields = self.input if isinstance(self.input, dict) else {"text": self.input}
        self.text: str = fields["text"] if isinstance(fields.get("text"), str) else ""
        self.options: Any = {} if fields.get("options") is None else fields["options"]
        self.attempt: int = attempt.number
        """Counts the runs of the handler from 1, also those after a wait."""
        self.user: str | None = attempt.task["external_client"]
        self.claims: Object = attempt.task.get("claims") or {}
        """What the end user's token says. Unlike `input`, the user cannot forge it."""

    @property
    def cancelled(self) -> bool:
        """Whether this run of the handler is over. For long work in a thread, which nothing can interrupt."""
        return self._attempt.has_ended


class Task(TaskFields):
    """After a wait or a lost worker the handler runs again from its top, so code outside `step` may run twice."""

    async def write(self, text: str) -> None:
        """Adds text to the answer. It waits only if much is unsent."""
        if text:
            await self._attempt.write({"type": "text", "text": _checked_text(text)})

    async def part(self, part: Object) -> None:
        """Adds a part such as `{"type": "reasoning", "text": ...}`."""
        part = checked_json("a part", part)
        if not isinstance(part, dict) or not isinstance(part.get("type"), str) or part["type"] == "step":
            raise Fatal("a part is a dict with a type other than 'step', which task.step() writes")
        if part["type"] in ("text", "reasoning"):
            part["text"] = _checked_text(part.get("text") or "")
        if part.get("arguments") is not None:
            part["arguments"] = as_text(part["arguments"])
        await self._attempt.write(part)

    async def history(self) -> History:
        """The earlier turns and this turn's message."""
        *earlier, own = await self._attempt.api.turns(f"{path_of('tasks', self.id)}/history")
        return History.of([*earlier, {**own, "parts": []}])

    @overload
    async def step(
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    async def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    async def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Runs a function once; a replay gets its result, which must be JSON. A plain `def` runs in a thread."""
        if not callable(function):
            raise Fatal(f"step {name!r} needs a function and its arguments, not the result of calling it")
        call = functools.partial(function, *args, **kwargs)

        async def run() -> Any:
            result = call() if inspect.iscoroutinefunction(function) else await in_thread(call)
            return await result if inspect.isawaitable(result) else result

        return await run_step(self._attempt, name, run)

    async def approve(
        self,
        prompt: str,
        id: str | None = None,
        to: Respondent | None = None,
        *,
        call: str | None = None,
        default: bool | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Asks for consent: to the tool call whose id is `call`, or else to one that this writes."""
        question = without_none(kind="approval", prompt=prompt, to=to, call=call, default=default)
        return await _waits.ask(self._attempt, id, question, timeout) is True

    async def ask(
        self,
        prompt: str,
        id: str | None = None,
        to: Respondent | None = None,
        schema: Object | None = None,
        default: Any = ...,
        *,
        timeout: Duration | None = None,
    ) -> Any:
        """Asks for any JSON. After `timeout` (7 days) the answer is `default`; without one the task fails."""
        question = without_none(kind="input", prompt=prompt, to=to, schema=schema)
        if default is not ...:
            question["default"] = default
        return await _waits.ask(self._attempt, id, checked_json("a question", question), timeout)

    async def call(self, target: str, input: Any = None, *, id: str | None = None, **fields: Any) -> Any:
        """Runs a child task. Returns its output, or else the text that it wrote. Raises `TaskFailed`."""
        return await _waits.call(self._attempt, target, checked_json("a call's input", input), id, fields)

    async def sleep(self, duration: Duration) -> None:
        """Waits for so many seconds, or a timedelta. A long sleep holds no worker."""
        await _waits.sleep(self._attempt, duration)

    def messages(self, *, wait: bool = True) -> AsyncGenerator[str, None]:
        """Steering messages as they come, or with `wait=False` only those that have come."""
        return _waits.messages(self._attempt, wait)


def _checked_text(text: object) -> str:
    if not isinstance(text, str):
        raise Fatal(f"a text must be a str, not {type(text).__name__}")
    return text


async def approve_call(task: Task, id: str, name: str, arguments: str, approver: Respondent) -> bool:
    """For frameworks, which write the call themselves, and its result only if the tool runs."""
    is_approved = await task.approve(f"Run {name} with {arguments}?", id, approver, call=id)
    if not is_approved:
        await task.part({"type": "tool_result", "call": id, "denied": True})
    return is_approved
