"""`SyncTask`, the task object that a synchronous handler receives in its thread.

Each method runs the `Task` method of the same name in the worker's event loop, and blocks until it returns.
task.py documents the methods.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from queue import SimpleQueue
from types import EllipsisType
from typing import TYPE_CHECKING, Any, overload

from .._attempt.attempt import Attempt
from .._messages.history import History
from .._operations.calls import MapResult
from .._operations.cleanups import CleanupCondition, SyncCleanup
from .._operations.events import Event, receive
from .._operations.races import Winner
from .._operations.steps import Step
from .._rest.attachments import HistoryFiles
from .._rest.transfers import Destination
from .._rest.uploads import FileData
from .._shared.channels import Peer
from .._shared.errors import library_fatal
from .._shared.file_values import FileLike, StoredFile, TaskFile
from .._shared.marketplace import AgentFilter, AgentTarget, Deal, DiscoveredAgent, Dispute, Refund, Target
from .._shared.option_names import checks_option_names
from .._shared.options import Amount, ScheduleOptions, TaskOptions, TurnOptions
from .._shared.parts import UntypedPart, WorkerPart
from .._shared.threads import block_on, iterate_on, result_of, run_into_future
from .._shared.values import Duration, Object
from .._typed.task_type import Input, Output, Typed
from .task import MAP_LIMIT, P, Respondent, T, Task, run_step
from .task_fields import TaskFields

if TYPE_CHECKING:
    from typing_extensions import Unpack


@checks_option_names
class SyncTask(TaskFields):
    """The synchronous version of `Task`, which is passed to handlers that are defined with a plain `def`.

    The methods raise `asyncio.CancelledError` after the task is cancelled or parked (taken off the worker
    during a long wait).
    """

    def __init__(self, attempt: Attempt) -> None:
        """:meta private:"""
        super().__init__(attempt)
        self._task = Task(attempt)
        self._pid = os.getpid()

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        if os.getpid() != self._pid:
            # Nothing runs the loop in a forked process, so the call would wait forever.
            raise library_fatal(
                "a child process cannot use the task object: return the process's result to the "
                "handler, and call the task's methods there"
            )
        return self._attempt.loop

    def write(self, text: str) -> None:
        block_on(self._loop, self._task.write(text))

    def part(self, part: WorkerPart | StoredFile | TaskFile | UntypedPart) -> None:
        block_on(self._loop, self._task.part(part))

    def history(
        self, *, after: str | None = None, last: int | None = None, files: HistoryFiles = "content"
    ) -> History:
        return block_on(self._loop, self._task.history(after=after, last=last, files=files))

    def file(self, data: FileData, name: str | None = None, media_type: str | None = None) -> StoredFile:
        return block_on(self._loop, self._task.file(data, name, media_type))

    def upload(self, data: FileData, name: str | None = None, media_type: str | None = None) -> StoredFile:
        return block_on(self._loop, self._task.upload(data, name, media_type))

    def read(self, file: FileLike) -> bytes:
        return block_on(self._loop, self._task.read(file))

    def read_stream(self, file: FileLike) -> Iterator[bytes]:
        return iterate_on(self._loop, self._task.read_stream(file))

    def download(self, file: FileLike, path: Destination) -> None:
        block_on(self._loop, self._task.download(file, path))

    def file_url(self, file: FileLike, *, expires_in: Duration | None = None) -> str:
        return block_on(self._loop, self._task.file_url(file, expires_in=expires_in))

    def state(self, name: str = "") -> Any:
        return block_on(self._loop, self._task.state(name))

    def keep(self, state: Any, name: str = "") -> None:
        self._task.keep(state, name)

    def step(self, name: str | Step, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs a function as a durable step, and records its result.

        The function normally runs in the same thread as your synchronous handler. It can therefore use
        thread-bound objects, such as database connections.

        A step that has a timeout runs in a separate thread, so that the handler can continue when the timeout
        expires.
        """
        if isinstance(name, Step) and name.timeout is not None:
            return block_on(self._loop, self._task.step(name, function, *args, **kwargs))
        # The step is managed in the event loop, but its function must run in this thread. So the event loop
        # puts each call of the function into this queue, including retries. None means that the step has
        # ended.
        tries: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

        async def request(call: Callable[[], T]) -> T:
            result: Future[T] = Future()
            leave = self._attempt.stop.enter_thread(self._attempt.current_step())
            result.add_done_callback(lambda _: leave())
            tries.put(functools.partial(contextvars.copy_context().run, run_into_future, result, call))
            return await asyncio.wrap_future(result)

        running = run_step(self._attempt, name, function, args, kwargs, request)
        step: Future[T] = asyncio.run_coroutine_threadsafe(running, self._loop)
        step.add_done_callback(lambda _: tries.put(None))
        while run_try := tries.get():
            run_try()
        return result_of(step)

    def idempotency_key(self) -> str:
        return block_on(self._loop, self._task.idempotency_key())

    def use(self, **amounts: Amount | None) -> None:
        block_on(self._loop, self._task.use(**amounts))

    def acquire(self, **amounts: Amount | None) -> None:
        block_on(self._loop, self._task.acquire(**amounts))

    def approve(
        self,
        prompt: str,
        id: str | None = None,
        to: Respondent | None = None,
        *,
        call: str | None = None,
        default: bool | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        return block_on(
            self._loop, self._task.approve(prompt, id, to, call=call, default=default, timeout=timeout)
        )

    def ask(
        self,
        prompt: str,
        id: str | None = None,
        to: Respondent | None = None,
        schema: Object | None = None,
        default: Any = ...,
        *,
        timeout: Duration | None = None,
    ) -> Any:
        return block_on(self._loop, self._task.ask(prompt, id, to, schema, default, timeout=timeout))

    @overload
    def call(
        self,
        target: Typed[Input, Output],
        input: Input,
        *,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Output: ...

    @overload
    def call(
        self, target: Target, input: Any = None, *, id: str | None = None, **options: Unpack[TaskOptions]
    ) -> Any: ...

    def call(
        self,
        target: Target | Typed,
        input: Any = None,
        *,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Any:
        return block_on(self._loop, self._task.call(target, input, id=id, **options))

    @overload
    def map(
        self,
        target: Typed[Input, Output],
        inputs: Iterable[Input],
        *,
        limit: int = MAP_LIMIT,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Iterator[MapResult[Input, Output | None]]: ...

    @overload
    def map(
        self,
        target: Target,
        inputs: Iterable[Any],
        *,
        limit: int = MAP_LIMIT,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Iterator[MapResult]: ...

    def map(
        self,
        target: Target | Typed,
        inputs: Iterable[Any],
        *,
        limit: int = MAP_LIMIT,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> Iterator[MapResult]:
        return iterate_on(self._loop, self._task.map(target, list(inputs), limit=limit, id=id, **options))

    def start(
        self,
        target: Target | Typed,
        input: Any = None,
        *,
        id: str | None = None,
        **options: Unpack[TaskOptions],
    ) -> str:
        return block_on(self._loop, self._task.start(target, input, id=id, **options))

    def defer(
        self, target: str | Typed, input: Any = None, *, when: CleanupCondition = "always"
    ) -> SyncCleanup:
        return SyncCleanup(block_on(self._loop, self._task.defer(target, input, when=when)))

    def post(
        self,
        instruction: Any,
        *,
        target: str | Typed | None = None,
        conversation: str | None = None,
        **options: Unpack[TurnOptions],
    ) -> None:
        block_on(
            self._loop, self._task.post(instruction, target=target, conversation=conversation, **options)
        )

    def set_title(self, title: str) -> None:
        block_on(self._loop, self._task.set_title(title))

    def schedule(
        self,
        name: str,
        target: str | Typed,
        input: Any = None,
        *,
        conversation: str | EllipsisType | None = ...,
        **options: Unpack[ScheduleOptions],
    ) -> Object:
        return block_on(
            self._loop, self._task.schedule(name, target, input, conversation=conversation, **options)
        )

    def schedules(self) -> list[Object]:
        return block_on(self._loop, self._task.schedules())

    def delete_schedule(self, name: str) -> bool:
        return block_on(self._loop, self._task.delete_schedule(name))

    def race(self, id: str | None = None, /, **branches: Callable[[], Any]) -> Winner:
        """Each function that you pass to `race` runs in a separate thread."""
        return block_on(self._loop, self._task.race(id, **branches))

    def sleep(self, duration: Duration) -> None:
        block_on(self._loop, self._task.sleep(duration))

    @overload
    def receive(self, name: str, *, timeout: Duration | None = None) -> Event: ...

    @overload
    def receive(self, name: str, *, timeout: Duration, default: T) -> Event | T: ...

    def receive(self, name: str, *, timeout: Duration | None = None, default: Any = ...) -> Any:
        return block_on(self._loop, receive(self._attempt, name, timeout, default))

    def url(self, name: str) -> str:
        return block_on(self._loop, self._task.url(name))

    def messages(self, *, wait: bool = True) -> Iterator[str]:
        return iterate_on(self._loop, self._task.messages(wait=wait))

    def discover(self, capability: str, **filter: Unpack[AgentFilter]) -> list[DiscoveredAgent]:
        return block_on(self._loop, self._task.discover(capability, **filter))

    def send(self, agent: AgentTarget, type: str, payload: Any = None) -> str:
        return block_on(self._loop, self._task.send(agent, type, payload))

    def refund(self, task_id: str, amount: Amount | None = None, *, key: str | None = None) -> Refund:
        return block_on(self._loop, self._task.refund(task_id, amount, key=key))

    def accept(self, task_id: str) -> None:
        block_on(self._loop, self._task.accept(task_id))

    def dispute(self, task_id: str, reason: str) -> Dispute:
        return block_on(self._loop, self._task.dispute(task_id, reason))

    def withdraw_dispute(self, task_id: str) -> Dispute:
        return block_on(self._loop, self._task.withdraw_dispute(task_id))

    def publish(self, channel: str, data: Any) -> None:
        block_on(self._loop, self._task.publish(channel, data))

    def send_to_peer(self, peer: str, data: Any) -> None:
        block_on(self._loop, self._task.send_to_peer(peer, data))

    def peers(self, channel: str) -> list[Peer]:
        return block_on(self._loop, self._task.peers(channel))

    def negotiate(
        self,
        agent: AgentTarget,
        *,
        offer: Amount,
        limit: Amount | None = None,
        capability: str | None = None,
        timeout: Duration | None = None,
    ) -> Deal:
        return block_on(
            self._loop,
            self._task.negotiate(agent, offer=offer, limit=limit, capability=capability, timeout=timeout),
        )

    def vote(
        self,
        team: str,
        question: str,
        options: Sequence[str],
        *,
        timeout: Duration | None = None,
        quorum: int | None = None,
    ) -> str | None:
        return block_on(self._loop, self._task.vote(team, question, options, timeout=timeout, quorum=quorum))

    def charge(self, amount: Amount) -> None:
        block_on(self._loop, self._task.charge(amount))
