"""`Task`, the object that a handler receives.

Its methods write output, run steps, ask questions, call other tasks and wait. Most of them are implemented in
the `_operations` package.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, cast, overload

from .._attempt.attempt import Attempt
from .._attempt.new_mistakes import fail_if_new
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
    refunds,
    states,
    votes,
    waits,
)
from .._operations.annotations import declared_result_type
from .._operations.calls import MapResult
from .._operations.cleanup_notices import log_if_step_is_too_late
from .._operations.cleanups import Cleanup, CleanupCondition
from .._operations.events import Event
from .._operations.races import Winner
from .._operations.steps import Step, StepRun, idempotency_key
from .._operations.task_files import attachments_of, history_of, read_turns, transfers_of, upload
from .._operations.writes import write_from_any_thread
from .._replay.digests import digest_of_arguments, digests_of_captured
from .._replay.record_matching import PARTIAL_PREFIX
from .._replay.results import DeclaredType, encode_result
from .._rest.attachments import HistoryFiles
from .._rest.transfers import Destination
from .._rest.uploads import FileData
from .._shared.channels import Peer
from .._shared.documents import Question
from .._shared.encoding import checked_depth, checked_json, checked_str
from .._shared.errors import Fatal, library_fatal
from .._shared.file_values import FileLike, StoredFile, TaskFile
from .._shared.marketplace import AgentFilter, AgentTarget, Deal, DiscoveredAgent, Dispute, Refund, Target
from .._shared.option_names import checks_option_names, inapplicable_option, keywords_of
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
Respondent = Literal["client", "owner", "customer", "provider"]
"""Specifies who can answer the question.

If the value is "owner", the staff or backend that submitted the task must answer. The end user can neither answer nor
read the question. If it is "provider", the owner of the worker's own agent must answer, and no other owner sees the
question. On another owner's task, "owner" is an error: use "provider", or "customer" to ask that owner's staff.
"""

# The server's default limit on the open children of one task.
MAP_LIMIT = 1_000


@checks_option_names
class Task(TaskFields):
    """The object that a handler receives.

    This object contains the task's input, and has methods to write output, ask questions and wait.

    During a long wait, the task is *parked*, which means that it is taken off the worker. After such a wait
    or a worker crash, Muster runs the handler again from the beginning. This is called a replay. Code outside
    `step` can therefore run more than once.
    """

    async def write(self, text: str) -> None:
        """Appends text to the task's output stream. The call waits only if the send buffer is full."""
        if text:
            await write_from_any_thread(self._attempt, {"type": "text", "text": checked_str("a text", text)})

    async def part(self, part: WorkerPart | StoredFile | TaskFile | UntypedPart) -> None:
        """Appends a structured part to the task's output stream, such as `{"type": "reasoning", "text": "..."}`."""
        await write_from_any_thread(self._attempt, _checked_part(part))

    async def history(
        self, *, after: str | None = None, last: int | None = None, files: HistoryFiles = "content"
    ) -> History:
        """Returns the conversation history, including the message of the current turn.

        Pass `after=turn_id` to get only the turns that follow that turn. Pass `last=5` to get at most five earlier
        turns. With `after`, the history lacks the system messages of the first turn. To get them, call `system()` on
        the result of `history(last=0)`.

        By default, the history includes up to 20 MiB of file content, starting with the newest file. A file that does
        not fit within that limit stays a reference, which methods such as `History.openai` turn into a text note. The
        task then gets the warning `history_shortened`. With `files="reference"`, no content is loaded. With
        `files="url"`, images, PDFs, audio and video are included as signed URLs.
        """
        attachments = attachments_of(self._attempt, files)
        turns = await read_turns(self._attempt, attachments, after=after, last=last)
        return history_of(self._attempt, turns, wants_references=files == "reference")

    async def file(
        self, data: FileData, name: str | None = None, media_type: str | None = None
    ) -> StoredFile:
        """Uploads bytes, a string, a `Path` or a stream, and writes a `file` part to the task's output stream.

        A replay returns the file that was already uploaded.
        """
        return await upload(self._attempt, data, name, media_type, writes_part=True)

    async def upload(
        self, data: FileData, name: str | None = None, media_type: str | None = None
    ) -> StoredFile:
        """Uploads a file. Unlike `task.file`, this method does not show the file in the task's output stream."""
        return await upload(self._attempt, data, name, media_type, writes_part=False)

    async def read(self, file: FileLike) -> bytes:
        """Returns the content of a stored file or a `data:` URL. External URLs are rejected."""
        return await transfers_of(self._attempt).read(file)

    def read_stream(self, file: FileLike) -> AsyncGenerator[bytes, None]:
        """Yields the content of a stored file or a `data:` URL in chunks."""
        return transfers_of(self._attempt).read_stream(file)

    async def download(self, file: FileLike, path: Destination) -> None:
        """Downloads a file to `path`. The write is atomic, so a failed download does not leave a partial file."""
        await transfers_of(self._attempt).download(file, path)

    async def file_url(self, file: FileLike, *, expires_in: Duration | None = None) -> str:
        """Returns a signed URL for downloading the file without a key.

        By default, the URL is valid for one hour. If the file is not stored in Muster, its URL is returned unchanged.
        """
        return await transfers_of(self._attempt).url(file, expires_in)

    async def state(self, name: str = "") -> Any:
        """Returns the value that an earlier turn of this conversation last saved with `keep`.

        A value that was saved by a failed or cancelled turn is ignored.

        Returns `{}` if no state was saved.
        """
        return await states.read_state(self._attempt, name)

    def keep(self, state: Any, name: str = "") -> None:
        """Saves a JSON value that later turns can read with `state`.

        Muster stores the value that you pass to `keep` only if the current turn completes successfully. In a
        task that is not a turn, such as the child of a turn, nothing is stored. A child or scheduled task then
        fails, and for other tasks the worker logs a warning.
        """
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
        """Runs a function as a durable step, and records its result.

        A replay returns the recorded result instead of calling the function again. A synchronous step function does not
        block the worker's event loop.

        ```python
        import uuid

        @worker.task("ticket")
        async def ticket(task):
            ticket_id = await task.step("create id", lambda: uuid.uuid4().hex)
            return f"Created ticket {ticket_id}"
        ```
        """
        run = functools.partial(_call_sync_or_async, self._attempt)
        return await run_step(self._attempt, name, function, args, kwargs, run)

    async def idempotency_key(self) -> str:
        """Returns an idempotency key for the current step. For example, you can pass the key to a payment
        API.

        Call `idempotency_key` inside a step. The step gets the same key in every attempt and in an ordinary
        retry. If a retry uses `from_step` to repeat a completed step, that step gets a new key. With
        `from_step="start"`, all steps get new keys.
        """
        return await idempotency_key(self._attempt)

    async def use(self, **amounts: Amount | None) -> None:
        """Records usage, as in `use(tokens=1840, cost="0.012")`.

        Call this method inside the step that caused the usage. Outside steps, the usage counts again in every replay.
        """
        await meters.use(self._attempt, amounts)

    async def acquire(self, **amounts: Amount | None) -> None:
        """Waits for capacity under your rate limits.

        For example, `acquire(tokens=1000)` waits until 1,000 tokens are available, and then counts them as used. You
        define rate limits with `Client.rule`.

        Call this method at the start of a step. If a rate limit causes a long wait, Muster parks the task.
        """
        await meters.acquire(self._attempt, amounts)

    def blocking(self) -> SyncTask:
        """A synchronous interface to this task.

        Use `task.blocking()` in step functions that are defined with a plain `def` and so cannot use `await`.
        """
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
        """Asks a person for approval, and returns True if the person approves.

        Clients display an approval as a request to allow a tool call. `approve` therefore writes a `tool_call` part to
        the task's stream. If your handler has already written the `tool_call` part that needs approval, pass that
        part's id as the `call` argument.

        The question expires after `timeout`, which is 7 days by default. The method then returns `default`. If you
        did not pass `default`, the task fails.

        ```python
        @worker.task("refund")
        async def refund(task):
            approved = await task.approve("Refund this order?", timeout="1d", default=False)
            return "Approved" if approved else "Denied"
        ```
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
        """Asks a person a question, and returns the answer. The answer can be any JSON value.

        An answer that does not match `schema` is rejected, and the question stays open.

        The question expires after `timeout`, which is 7 days by default. The method then returns `default`. If you
        did not pass `default`, the task fails.

        ```python
        @worker.task("greet")
        async def greet(task):
            name = await task.ask("What is your name?", schema={"type": "string"})
            return f"Hello, {name}!"
        ```
        """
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
        """Runs a child task and returns its result.

        If the child returns no result, this method returns the text that the child wrote. Raises `TaskFailed` if the
        child fails or is cancelled.

        ```python
        @worker.task("headline")
        async def headline(task):
            title = await task.call("shout", task.text)
            return f"# {title}"
        ```
        """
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
        """Runs one child task for each input, and yields each result or error as soon as that child ends.

        At most `limit` children run at the same time. A failed child raises nothing, so check each result's `error`.

        ```python
        @worker.task("shout-all")
        async def shout_all(task):
            outputs = {}
            async for result in task.map("shout", task.text.split(), limit=5):
                if result.error:
                    raise result.error
                outputs[result.input] = result.output
            return outputs
        ```
        """
        return calls.map_calls(self._attempt, target, inputs, limit, id, options)

    async def start(
        self,
        target: Target | Typed,
        input: Any = None,
        *,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> str:
        """Starts a child task in the background, and returns its id without waiting for the result.

        A child that you create with `task.start` keeps running after its parent completes.
        """
        return await background.start(self._attempt, target, input, id, options)

    async def defer(
        self, target: str | Typed, input: Any = None, *, when: CleanupCondition = "always"
    ) -> Cleanup:
        """Registers a cleanup task, which Muster submits when this task ends.

        The cleanup runs even if this task is cancelled while it is parked. Multiple cleanups run in reverse order of
        registration. The cleanup handler can read this task's result or error from `task.outcome`.

        ```python
        @worker.task("book")
        async def book(task):
            await task.defer("release-seat", {"seat": "12A"})
            return await task.approve("Book seat 12A?")

        @worker.task("release-seat")
        async def release_seat(task):
            print("Releasing", task.input["seat"], "after the task", task.outcome.status)
        ```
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
        """Starts a conversation turn with a message that is hidden from the end user.

        The `instruction` argument is the hidden message, such as "Tell the user that the report is ready". The end user
        sees only the answer.

        By default, the turn is added to this task's conversation. If this task is a child, the turn is added to the
        top-level task's conversation. Pass `conversation` to choose a different conversation.

        Unless you pass `budget`, the new turn gets a fresh budget of the same size as this task's.
        """
        await background.post(self._attempt, instruction, target, conversation, options)

    async def set_title(self, title: str) -> None:
        """Sets the title of this task's conversation.

        If you call this method in a child task, it renames the conversation of the top-level task.

        Surrounding whitespace is removed, and the title is truncated to 200 characters.
        """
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
        """Creates or replaces a schedule for this task's end user.

        By default, each scheduled run adds a turn to this task's conversation. Pass `conversation=None` to create
        standalone tasks instead.

        A schedule for a conversation is named within that conversation, so it never replaces another conversation's.

        Unless you pass `budget`, each run gets a fresh budget of the same size as this task's.
        """
        return await background.schedule(self._attempt, name, target, input, conversation, options)

    async def schedules(self) -> list[Object]:
        """Returns the schedules of this task's end user, sorted by name."""
        return await background.schedules(self._attempt)

    async def delete_schedule(self, name: str) -> bool:
        """Deletes a schedule of this task's end user, and returns whether the schedule existed.

        In a conversation, a name never selects another conversation's schedule. Pass that schedule's `id` instead.
        """
        return await background.delete_schedule(self._attempt, name)

    async def race(
        self, id: str | None = None, /, **branches: Coroutine[Any, Any, Any] | Callable[[], Any]
    ) -> Winner:
        """Runs several named operations concurrently, and returns the name and result of the first to finish.

        Pass each operation to `race` as a keyword argument. For example, one operation can wait for an approval while
        another sleeps for an hour.

        When one operation wins the race, Muster cancels any questions, child tasks and sleeps that the other operations
        are waiting for. An event that a losing operation has received goes back to the next `receive`.
        """
        try:
            if not branches or not all(
                inspect.iscoroutine(work) or callable(work) for work in branches.values()
            ):
                raise library_fatal(
                    "task.race() needs named coroutines or functions, as in task.race(answer=task.ask(…), …)"
                )
            works = {
                name: functools.partial(_run_branch, self._attempt, work) for name, work in branches.items()
            }
            return await races.race(self._attempt, id, works)
        finally:
            for work in branches.values():
                # A replay runs only the winning branch. Close the coroutines that never started, because
                # Python would otherwise warn that they were never awaited.
                if inspect.iscoroutine(work) and inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
                    work.close()

    async def sleep(self, duration: Duration) -> None:
        """Pauses the task for the given duration.

        During a long sleep, the task is parked and does not occupy a worker.

        ```python
        @worker.task("remind")
        async def remind(task):
            await task.sleep("3d")
            return f"Reminder: {task.text}"
        ```
        """
        await waits.sleep(self._attempt, duration)

    @overload
    async def receive(self, name: str, *, timeout: Duration | None = None) -> Event: ...

    @overload
    async def receive(self, name: str, *, timeout: Duration, default: T) -> Event | T: ...

    async def receive(self, name: str, *, timeout: Duration | None = None, default: Any = ...) -> Any:
        """Waits for the next event with this name, and returns it.

        Events that arrived before this call are also delivered.

        If `timeout` expires, the method returns `default`. If you did not pass `default`, it raises `TimedOut`.

        Without `timeout`, the wait lasts until the task's deadline.
        """
        return await events.receive(self._attempt, name, timeout, default)

    async def url(self, name: str) -> str:
        """Returns a secret callback URL. Each POST request to the URL sends this task an event with the given name."""
        return await events.url(self._attempt, name)

    def messages(self, *, wait: bool = True) -> AsyncGenerator[str, None]:
        """Yields steering messages, which users send while the task is running.

        With `wait=False`, the method yields only the messages that have already arrived, and then stops.
        """
        return waits.messages(self._attempt, wait)

    async def discover(self, capability: str, **filter: Unpack[AgentFilter]) -> list[DiscoveredAgent]:
        """Returns the agents that have this capability and match the filters.

        The search is recorded as a step, so a replay returns the same list.

        ```python
        @worker.task("find-writers")
        async def find_writers(task):
            writers = await task.discover("write", online=True, max_price="5")
            return [writer["name"] for writer in writers]
        ```
        """
        return await messaging.discover(self._attempt, capability, filter)

    async def send(self, agent: AgentTarget, type: str, payload: Any = None) -> str:
        """Sends a message to an agent exactly once, and returns the message id.

        A string payload is sent as `{"text": payload}`.

        ```python
        @worker.task("thank")
        async def thank(task):
            await task.send(task.input["agent_id"], "note", "Thank you!")
        ```
        """
        return await messaging.send(self._attempt, agent, type, payload)

    async def refund(self, task_id: str, amount: Amount | None = None, *, key: str | None = None) -> Refund:
        """Returns money to the buyer of an ended task that this agent has run, exactly once.

        Without `amount`, everything that is left is refunded. Pass a `key` if several tasks might make the same refund.
        Each key refunds a task once.
        """
        return await refunds.refund(self._attempt, task_id, amount, key)

    async def accept(self, task_id: str) -> None:
        """Accepts the result of a task that this agent has bought, which pays the seller before `review_ms` is over."""
        await refunds.accept(self._attempt, task_id)

    async def dispute(self, task_id: str, reason: str) -> Dispute:
        """Disputes the result of a task that this agent has bought. See `Client.dispute`."""
        return await refunds.dispute(self._attempt, task_id, reason)

    async def withdraw_dispute(self, task_id: str) -> Dispute:
        """Withdraws the dispute of a task, which pays the seller immediately."""
        return await refunds.withdraw_dispute(self._attempt, task_id)

    async def publish(self, channel: str, data: Any) -> None:
        """Publishes data to a realtime channel, once even if the worker crashes.

        Each realtime channel belongs to an app. Before you publish, give the worker's agent access to that app with the
        command `muster app bind`.
        """
        await messaging.publish(self._attempt, channel, data)

    async def send_to_peer(self, peer: str, data: Any) -> None:
        """Sends a direct message to a peer of the realtime channels, such as `task.peer`.

        Raises `NotFound` if the peer is not connected. A crash of the worker does not repeat the message.
        """
        await messaging.send_to_peer(self._attempt, peer, data)

    async def peers(self, channel: str) -> list[Peer]:
        """Returns the peers that are subscribed to a realtime channel. A replay returns the same list."""
        return await messaging.peers(self._attempt, channel)

    async def negotiate(
        self,
        agent: AgentTarget,
        *,
        offer: Amount,
        limit: Amount | None = None,
        capability: str | None = None,
        timeout: Duration | None = None,
    ) -> Deal:
        """Negotiates a price with an agent, and returns the signed deal.

        Raises `NoDeal` if the seller will not deal for any reason, or if there is no agreement within `timeout`.
        The default and the maximum timeout is the server's `negotiation.timeout_ms`, normally 30 minutes.

        The negotiation starts at `offer`, and the agreed price never exceeds `limit`. By default, `limit` equals
        `offer`. To hire the agent, pass the deal to `task.call`.

        ```python
        @worker.task("hire-writer")
        async def hire_writer(task):
            writers = await task.discover("write", online=True)
            deal = await task.negotiate(writers[0], offer="2", limit="3")
            return await task.call(deal, task.text)
        ```
        """
        return await negotiations.negotiate(self._attempt, agent, offer, limit, capability, timeout)

    async def vote(
        self,
        team: str,
        question: str,
        options: Sequence[str],
        *,
        timeout: Duration | None = None,
        quorum: int | None = None,
    ) -> str | None:
        """Asks a team to vote, and returns the option with the most votes.

        Returns None if there is a tie or all members abstain.

        `team` is the name or id of the team. The vote ends when all members have voted or the timeout expires. The
        default timeout is one day.

        If ballots are missing that could have changed the result, the call raises a fatal `MusterError` with the code
        `vote_incomplete`, whose `details` have the `tally`. With `quorum`, that many ballots are enough for a result.
        """
        return await votes.vote(self._attempt, team, question, options, timeout, quorum)

    async def charge(self, amount: Amount) -> None:
        """Transfers the amount from the task's client to the worker's agent. A replay does not charge again.

        The client sets the maximum total with the `up_to` option. Raises `InvalidRequest` if the charge would exceed
        that maximum.

        The amount must be the same in every replay. If it depends on something that changes, such as an exchange rate,
        compute the amount inside `task.step`. A replay with a different amount does not match, and goes no further.

        If the same agent both submitted and runs the task, `charge` transfers no money.

        ```python
        @worker.task("count-words")
        async def count_words(task):
            await task.charge("0.10")
            return len(task.text.split())
        ```
        """
        await charges.charge(self._attempt, amount)


async def _call_sync_or_async(attempt: Attempt, call: Callable[[], Any]) -> Any:
    is_async = inspect.iscoroutinefunction(call)
    result = call() if is_async else await attempt.stop.in_thread(call, attempt.current_step())
    return await result if inspect.isawaitable(result) else result


async def _run_branch(attempt: Attempt, work: Coroutine[Any, Any, Any] | Callable[[], Any]) -> Any:
    return await (_call_sync_or_async(attempt, work) if callable(work) else work)


async def run_step(
    attempt: Attempt,
    name: str | Step,
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Object,
    run: Callable[[Callable[[], Any]], Awaitable[Any]],
) -> Any:
    """Runs the application's function as a step. `run` decides in which thread the function is called."""
    step = name if isinstance(name, Step) else Step(name)
    if not callable(function):
        # Do not reword this message. A handler may pass it to a step or a call, and a replay with different
        # text would not match that record.
        raise library_fatal(
            f"step {step.name!r} needs a function and its arguments, not the result of calling it"
        )

    if "undo" in kwargs and "undo" not in keywords_of(function):
        reason = "it would be passed to the step's function, unlike `Step(name, undo=...)`"
        fail_if_new(attempt, inapplicable_option("undo", reason))

    # If `function` is itself a partial, this also merges its arguments into `call`.
    call = functools.partial(function, *args, **kwargs)
    digest = digest_of_arguments(call.args, call.keywords)
    # A replay finds the step's record by the digest, a hash of the arguments. A closure, a method or a
    # function with defaults can depend on values that are not arguments. Its digest is therefore marked as
    # partial, which means that it may not identify the step.
    has_hidden_inputs = not inspect.isfunction(call.func) or call.func.__closure__ or call.func.__defaults__
    operation = step.operation(
        PARTIAL_PREFIX + digest.removeprefix(PARTIAL_PREFIX) if has_hidden_inputs else digest
    )
    if step.id is None:
        operation = dataclasses.replace(operation, captured=digests_of_captured(call.func))
    nearby = (call.func, *call.args, *call.keywords.values())
    declared = declared_result_type(step.name, function)
    # A framework adapter itself decides which of its steps run the application's code.
    is_watched = not str(getattr(call.func, "__module__", "")).startswith("muster_agents.")
    application_call = call if is_watched else None

    if is_watched:
        log_if_step_is_too_late(attempt, step.name)
    if mock := attempt.step_mocks.get(step.name):
        call = functools.partial(mock, *args, **kwargs)
    if step.undo is not None:
        call = _keeping_result(attempt, call, declared)
    # Only the library's own steps are exempt from budgets, so the exemption tells them apart from the
    # application's steps. The library's steps also skip the middleware, and may run during a shutdown.
    is_from_application = not meters.is_budget_exempt.get(attempt)

    def work() -> Awaitable[Any]:
        if attempt.middleware and is_from_application:
            return through_middleware(Call("step", step.name, Task(attempt)), lambda: run(call))
        return run(call)

    step_run = StepRun(
        attempt,
        step,
        work,
        declared,
        is_from_application=is_from_application,
        nearby=nearby,
        application_call=application_call,
    )
    return await step_run.run(operation)


def _keeping_result(
    attempt: Attempt, call: Callable[[], Any], declared: DeclaredType
) -> functools.partial[Any]:
    """Wraps a step's function, so that the step's undo gets the result even if the attempt has already ended."""

    def keep(result: Any) -> Any:
        if inspect.isawaitable(result):
            return await_and_keep(lambda: result)
        # A result that cannot be encoded fails the step later.
        with suppress(Fatal):
            if context := attempt.own_context():
                attempt.stop_reports.keep_result(
                    context.scope.key, encode_result("a result", result, declared)
                )
        return result

    async def await_and_keep(work: Callable[[], Any]) -> Any:
        return keep(await work())

    def call_and_keep(work: Callable[[], Any]) -> Any:
        return keep(work())

    return functools.partial(await_and_keep if inspect.iscoroutinefunction(call) else call_and_keep, call)


def _checked_part(raw_part: object) -> WorkerPart:
    part = checked_json("a part", raw_part)
    if not isinstance(part, dict) or not isinstance(part.get("type"), str) or part["type"] == "step":
        raise library_fatal(
            "a part must be a dict with a `type` key. The type must not be 'step', which is reserved for "
            "task.step()"
        )
    if part["type"] in ("text", "reasoning"):
        part["text"] = checked_str("a text", part.get("text") or "")
    if part.get("arguments") is not None:
        part["arguments"] = as_text(part["arguments"])
    return cast(WorkerPart, checked_depth("a part", part))


async def write_withheld(task: Task, text: str) -> None:
    """Writes an answer that was held back until the agent framework had accepted it.

    Another agent may be running steps in parallel. While any step is running, the library rejects output from
    outside a step. The text is therefore written in a step of its own.
    """
    if text:
        with meters.exempt_from_budget(task._attempt):
            await task.step("answer", task.write, text)
