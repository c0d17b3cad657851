"""The task that a handler gets."""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Sequence
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, cast, overload

from .._attempt.attempt import Attempt
from .._messages.history import History
from .._operations import (
    background,
    calls,
    charges,
    cleanups,
    events,
    messaging,
    meters,
    negotiations,
    questions,
    races,
    states,
    votes,
    waits,
)
from .._operations.annotations import declared_by
from .._operations.calls import MapResult
from .._operations.cleanups import Cleanup, CleanupCondition
from .._operations.events import Event
from .._operations.races import Winner
from .._operations.steps import Step, StepRun, idempotency_key
from .._operations.task_files import read_turns, transfers_of, upload
from .._operations.writes import write_from_any_thread
from .._replay.digests import digest_of_arguments
from .._replay.namesakes import PARTIAL
from .._rest.attachments import Attachments, HistoryFiles
from .._rest.transfers import Destination
from .._rest.uploads import FileData
from .._shared.documents import Question
from .._shared.encoding import checked_depth, checked_json, checked_str
from .._shared.errors import Fatal
from .._shared.file_values import FileLike, StoredFile, TaskFile
from .._shared.marketplace import AgentFilter, AgentTarget, Deal, DiscoveredAgent, Target
from .._shared.options import Amount, ScheduleOptions, TaskOptions, TurnOptions
from .._shared.parts import UntypedPart, WorkerPart
from .._shared.values import Duration, Object, as_text, without_none
from .._typed.task_type import Input, Output, Typed
from .middleware import Call, through_middleware
from .task_fields import TaskFields

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from .sync_task import SyncTask

P = ParamSpec("P")
T = TypeVar("T")
Respondent = Literal["client", "owner"]
"""Who may answer a question. `owner` excludes the end user."""

# The server's default for one task's open children.
MAP_LIMIT = 1_000


class Task(TaskFields):
    """What a handler gets: the task's input, and the means to answer, ask and wait.

    After a wait or a lost worker the handler runs again from its top, so code outside `step` may run twice.
    """

    async def write(self, text: str) -> None:
        """Adds text to the answer. It waits only if much is unsent."""
        if text:
            await write_from_any_thread(self._attempt, {"type": "text", "text": checked_str("a text", text)})

    async def part(self, part: WorkerPart | StoredFile | TaskFile | UntypedPart) -> None:
        """Adds a part such as `{"type": "reasoning", "text": ...}`."""
        await write_from_any_thread(self._attempt, _checked_part(part))

    async def history(
        self, *, after: str | None = None, last: int | None = None, files: HistoryFiles = "content"
    ) -> History:
        """The earlier turns and this turn's message; or only those after the turn with this id, or the last few.

        Stored files get their content, newest first and up to 20 MiB; the others become notes.
        `files="reference"` loads none. "url" gives images, PDFs and recordings a signed address instead.
        """
        attachments = Attachments(transfers_of(self._attempt), files)
        turns = await read_turns(self._attempt, attachments, after=after, last=last)
        return History.of(turns, bool(self._attempt.replay.records.older_keys))

    async def file(
        self, data: FileData, name: str | None = None, media_type: str | None = None
    ) -> StoredFile:
        """Stores bytes, a text, a `Path` or a stream, and adds the file to the answer. A replay gets the first file."""
        return await upload(self._attempt, data, name, media_type, is_shown=True)

    async def upload(
        self, data: FileData, name: str | None = None, media_type: str | None = None
    ) -> StoredFile:
        """Like `file`, but it adds nothing to the answer."""
        return await upload(self._attempt, data, name, media_type, is_shown=False)

    async def read(self, file: FileLike) -> bytes:
        """The content of a stored file, or of one in a `data:` URL. A link is refused."""
        return await transfers_of(self._attempt).read(file)

    def read_stream(self, file: FileLike) -> AsyncGenerator[bytes, None]:
        """Like `read`, but in pieces."""
        return transfers_of(self._attempt).read_stream(file)

    async def download(self, file: FileLike, path: Destination) -> None:
        """Writes a file to a path, which gets all of it or nothing."""
        await transfers_of(self._attempt).download(file, path)

    async def file_url(self, file: FileLike, *, expires_in: Duration | None = None) -> str:
        """A signed address, which needs no key for an hour. A link that Muster does not store is its own address."""
        return await transfers_of(self._attempt).url(file, expires_in)

    async def state(self, name: str = "") -> Any:
        """What the nearest completed turn before this one has kept, or else `{}`."""
        return await states.read_state(self._attempt, name)

    def keep(self, state: Any, name: str = "") -> None:
        """Gives JSON to later turns. It is stored when this turn completes, and only then."""
        states.keep_state(self._attempt, state, name)

    @overload
    async def step(
        self, name: str | Step, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    async def step(
        self, name: str | Step, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    async def step(self, name: str | Step, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Runs a function once; a replay gets its result. A plain `def` runs in a thread."""
        run = functools.partial(_call_anywhere, self._attempt)
        return await run_step(self._attempt, name, function, args, kwargs, run)

    async def idempotency_key(self) -> str:
        """Within a step: a key for its payment, which is the same in all attempts and retries."""
        return await idempotency_key(self._attempt)

    async def use(self, **amounts: Amount | None) -> None:
        """Counts what was used, as in `use(tokens=1840, cost="0.012")`. Call it in the step that has paid for it."""
        await meters.use(self._attempt, amounts)

    async def acquire(self, **amounts: Amount | None) -> None:
        """Waits until the rules allow these amounts, and counts them. Call it first in a step, which may be parked."""
        await meters.acquire(self._attempt, amounts)

    def blocking(self) -> SyncTask:
        """This task for a plain `def` that runs as a step, where nothing can be awaited."""
        from .sync_task import SyncTask

        return SyncTask(self._attempt)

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
        """Asks a person for consent, and waits for the answer.

        The question is about the tool call whose id is `call`, or else about one that this writes. After `timeout` (7
        days) the answer is `default`; without one the task fails.
        """
        question = without_none(kind="approval", prompt=prompt, to=to, call=call, default=default)
        return await questions.ask(self._attempt, id, cast(Question, question), timeout) is True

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
        return await questions.ask(self._attempt, id, checked_json("a question", question), timeout)

    @overload
    async def call(
        self,
        target: Typed[Input, Output],
        input: Input,
        *,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Output: ...

    @overload
    async def call(
        self, target: Target, input: Any = None, *, id: str | None = None, **options: Unpack[TaskOptions]
    ) -> Any: ...

    async def call(
        self,
        target: Target | Typed,
        input: Any = None,
        *,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Any:
        """Runs a child task. Returns its output, or else the text that it wrote. Raises `TaskFailed`."""
        return await calls.call(self._attempt, target, input, id, options)

    @overload
    def map(
        self,
        target: Typed[Input, Output],
        inputs: Iterable[Input],
        *,
        limit: int = MAP_LIMIT,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> AsyncGenerator[MapResult[Input, Output | None], None]: ...

    @overload
    def map(
        self,
        target: Target,
        inputs: Iterable[Any],
        *,
        limit: int = MAP_LIMIT,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> AsyncGenerator[MapResult, None]: ...

    def map(
        self,
        target: Target | Typed,
        inputs: Iterable[Any],
        *,
        limit: int = MAP_LIMIT,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> AsyncGenerator[MapResult, None]:
        """Runs a child for each input, `limit` at a time, and yields their results or errors as they end."""
        return calls.map_calls(self._attempt, target, inputs, limit, id, options)

    async def start(
        self,
        target: Target | Typed,
        input: Any = None,
        *,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> str:
        """Starts a child as `call` does, and returns its id at once. It goes on after this task has completed."""
        return await background.start(self._attempt, target, input, id, options)

    async def defer(
        self, target: str | Typed, input: Any = None, *, when: CleanupCondition = "always"
    ) -> Cleanup:
        """Records a cleanup task, which Muster submits when this task ends, even while it is parked.

        Cleanups run in reverse order. Their handlers find this task's result or error in `outcome`.
        """
        return await cleanups.defer(self._attempt, target, input, when)

    async def post(
        self,
        instruction: Any,
        *,
        target: str | Typed | None = None,
        conversation: str | None = None,
        **options: Unpack[TurnOptions],
    ) -> None:
        """Adds a turn with this instruction to the conversation of this task or its root, or to the named one."""
        await background.post(self._attempt, instruction, target, conversation, options)

    async def set_title(self, title: str) -> None:
        """Sets the title of the conversation of this task or its root. It is trimmed, and cut to 200 characters."""
        await background.set_title(self._attempt, title)

    async def schedule(
        self,
        name: str,
        target: str | Typed,
        input: Any = None,
        *,
        conversation: str | EllipsisType | None = ...,
        **options: Unpack[ScheduleOptions],
    ) -> Object:
        """Declares a schedule for this task's end user, in its conversation.

        With `conversation=None`, its runs are plain tasks.
        """
        return await background.schedule(self._attempt, name, target, input, conversation, options)

    async def schedules(self) -> list[Object]:
        """The schedules of this task's end user, sorted by name."""
        return await background.schedules(self._attempt)

    async def delete_schedule(self, name: str) -> bool:
        """Deletes a schedule of this task's end user. Returns whether there was one."""
        return await background.delete_schedule(self._attempt, name)

    async def race(
        self, id: str | None = None, /, **branches: Coroutine[Any, Any, Any] | Callable[[], Any]
    ) -> Winner:
        """Waits for the first of several branches, and withdraws the questions, children and sleeps of the others."""
        try:
            if not branches or not all(
                inspect.iscoroutine(work) or callable(work) for work in branches.values()
            ):
                raise Fatal(
                    "a race needs coroutines or functions by their names, as in task.race(answer=task.ask(…), …)"
                )
            works = {
                name: functools.partial(_run_branch, self._attempt, work) for name, work in branches.items()
            }
            return await races.race(self._attempt, id, works)
        finally:
            for work in branches.values():
                # A replay runs only the winner, and Python warns of a coroutine that is never awaited.
                if inspect.iscoroutine(work) and inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
                    work.close()

    async def sleep(self, duration: Duration) -> None:
        """Waits for so many seconds, or a timedelta. A long sleep holds no worker."""
        await waits.sleep(self._attempt, duration)

    @overload
    async def receive(self, name: str, *, timeout: Duration | None = None) -> Event: ...

    @overload
    async def receive(self, name: str, *, timeout: Duration, default: T) -> Event | T: ...

    async def receive(self, name: str, *, timeout: Duration | None = None, default: Any = ...) -> Any:
        """The next event of this name, whenever it came. After `timeout` it is `default`, or else raises `TimedOut`."""
        return await events.receive(self._attempt, name, timeout, default)

    async def url(self, name: str) -> str:
        """A secret URL. Each POST to it becomes an event of this name."""
        return await events.url(self._attempt, name)

    def messages(self, *, wait: bool = True) -> AsyncGenerator[str, None]:
        """Steering messages as they come, or with `wait=False` only those that have come."""
        return waits.messages(self._attempt, wait)

    async def discover(self, capability: str, **filter: Unpack[AgentFilter]) -> list[DiscoveredAgent]:
        """Finds the agents that have this capability and match the filter. A replay gets the same list."""
        return await messaging.discover(self._attempt, capability, filter)

    async def send(self, agent: AgentTarget, type: str, payload: Any = None) -> str:
        """Sends an agent a message once, and returns its id. A string is sent as `{"text": payload}`."""
        return await messaging.send(self._attempt, agent, type, payload)

    async def publish(self, channel: str, data: Any) -> None:
        """Publishes to a realtime channel of the app that this agent is bound to.

        A crash can repeat the message only if the channel has no history.
        """
        await messaging.publish(self._attempt, channel, data)

    async def negotiate(
        self, agent: AgentTarget, *, offer: Amount, limit: Amount | None = None, capability: str | None = None
    ) -> Deal:
        """Agrees on a price with an agent, or raises `NoDeal`. Pass the deal to `call` to hire the agent.

        It begins with `offer`, and signs no price above `limit`, which is that offer by default.
        """
        return await negotiations.negotiate(self._attempt, agent, offer, limit, capability)

    async def vote(
        self, team: str, question: str, options: Sequence[str], *, timeout: Duration | None = None
    ) -> str | None:
        """Asks the team with this name or id, and waits until all members have voted or `timeout` (a day) is over.

        Returns the option with the most ballots, or None after a tie or without ballots.
        """
        return await votes.vote(self._attempt, team, question, options, timeout)

    async def charge(self, amount: Amount) -> None:
        """Pays this agent once, out of the caller's `up_to`. Raises `InvalidRequest` if too little of that is left.

        Compute a varying amount in a step, and charge after it. It pays nothing if the client is this agent itself.
        """
        await charges.charge(self._attempt, amount)


async def _call_anywhere(attempt: Attempt, call: Callable[[], Any]) -> Any:
    result = call() if inspect.iscoroutinefunction(call) else await attempt.stop.in_thread(call)
    return await result if inspect.isawaitable(result) else result


async def _run_branch(attempt: Attempt, work: Coroutine[Any, Any, Any] | Callable[[], Any]) -> Any:
    return await (_call_anywhere(attempt, work) if callable(work) else work)


async def run_step(
    attempt: Attempt,
    name: str | Step,
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Object,
    run: Callable[[Callable[[], Any]], Awaitable[Any]],
) -> Any:
    """`run` decides in which thread the function is called."""
    step = name if isinstance(name, Step) else Step(name)
    if not callable(function):
        raise Fatal(f"step {step.name!r} needs a function and its arguments, not the result of calling it")
    # This also takes over the arguments of a function that is a partial itself.
    call = functools.partial(function, *args, **kwargs)
    digest = digest_of_arguments(call.args, call.keywords)
    # Equal arguments do not make two calls alike if the function brings more with it.
    is_bound = not inspect.isfunction(call.func) or call.func.__closure__ or call.func.__defaults__
    operation = step.operation(PARTIAL + digest.removeprefix(PARTIAL) if is_bound else digest)
    if stand_in := attempt.stand_ins.get(step.name):
        call = functools.partial(stand_in, *args, **kwargs)
    is_from_application = not meters.only_records.get()

    def work() -> Awaitable[Any]:
        if attempt.middleware and is_from_application:
            return through_middleware(Call("step", step.name, Task(attempt)), lambda: run(call))
        return run(call)

    declared = declared_by(step.name, function)
    return await StepRun(attempt, step, work, declared, waits_in_drain=is_from_application).run(operation)


def _checked_part(given: object) -> WorkerPart:
    part = checked_json("a part", given)
    if not isinstance(part, dict) or not isinstance(part.get("type"), str) or part["type"] == "step":
        raise Fatal("a part is a dict with a type other than 'step', which task.step() writes")
    if part["type"] in ("text", "reasoning"):
        part["text"] = checked_str("a text", part.get("text") or "")
    if part.get("arguments") is not None:
        part["arguments"] = as_text(part["arguments"])
    return cast(WorkerPart, checked_depth("a part", part))


async def write_withheld(task: Task, text: str) -> None:
    """For frameworks, once they have accepted an answer. It is a step, since agents may run in parallel."""
    if text:
        with meters.exempt_from_budget():
            await task.step("answer", task.write, text)
