"""`Worker`, which registers handlers, connects to the server, and shuts down gracefully on a signal.

Each handler serves one kind of task, called a *capability*. The worker starts one or more `Consumer` objects
for each handler, and each consumer receives tasks on its own connection.

During a shutdown the worker *drains*: it takes no new tasks, and lets the running steps finish.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from typing import Any, NamedTuple, Protocol, TypeVar, overload

from .._attempt.attempt import Attempt
from .._rest.api import Api
from .._rest.negotiator import Negotiator
from .._rest.settings import KeyFunction
from .._shared.channels import ON_DIRECT, ON_DIRECT_FROM_PEERS
from .._shared.errors import MusterError
from .._shared.option_names import checks_option_names
from .._shared.options import Amount
from .._shared.values import Duration, milliseconds, without_none
from .._typed.task_type import Input, Output, TaskType, register_handler_type
from .consumer import SLOTS_MAX, Consumer, WorkerContext
from .handler import ON_OFFER, ON_OFFER_FIXED, Handler, Registration, with_type
from .interrupted_handlers import UnwindingHandlers
from .middleware import Middleware
from .pricing import checked_prices, declare_handlers, declared_terms, requiring_price
from .process import is_imported_by_child, run_loop, stopping_on_signals
from .settings import Settings, find_settings
from .signatures import check_takes_input, declared_type
from .sync_task import SyncTask
from .task import Task
from .triggers import automatic_offer_handler, insist_on_price, wrap_offer_handler, wrap_vote_handler
from .unregistering import unregister_handlers
from .watchdog import Watchdog

H = TypeVar("H", bound=Handler)
M = TypeVar("M", bound=Middleware)
Items = TypeVar("Items", bound=AsyncIterator[object])

# The target for how many output chunks per second all of a worker's tasks send together. If a model's tokens
# arrive faster, they are merged into larger chunks.
_CHUNKS_PER_SECOND = 2000
_RELEASE_SECONDS = 3
_RELEASE_UNBEGUN_SECONDS = 1
_BARGAINING_SLOTS = 10
_STICKY_MS = 30_000
_STICKY_MS_MAX = 3_600_000
# `muster-agents check` sets this variable. If the program being checked starts other processes, the variable
# keeps them from claiming tasks.
CHECKING_VARIABLE = "MUSTER_CHECKING"


class _TypedDecorator(Protocol[Input, Output]):
    """The type of a decorator that only accepts a handler which matches its task type."""

    @overload
    def __call__(
        self, handler: Callable[[Task, Input], Coroutine[Any, Any, Output]], /
    ) -> Callable[[Task, Input], Coroutine[Any, Any, Output]]: ...

    @overload
    def __call__(self, handler: Callable[[Task, Input], Items], /) -> Callable[[Task, Input], Items]: ...

    @overload
    def __call__(
        self, handler: Callable[[SyncTask, Input], Output], /
    ) -> Callable[[SyncTask, Input], Output]: ...


class _HandlerLimits(NamedTuple):
    """The validated options of a handler, in the order in which `Registration` takes them."""

    slots: int
    version: int | None
    continues: list[int]
    timeout_ms: int | None


def _checked_limits(
    slots: int, version: int | None, continues: Sequence[int], timeout: Duration | None
) -> _HandlerLimits:
    if not isinstance(slots, int) or slots < 1:
        raise ValueError("`slots` must be a positive integer")
    if not all(isinstance(number, int) and number >= 0 for number in (version or 0, *continues)):
        raise ValueError("`version` and the items of `continues` must be non-negative integers")
    timeout_ms = None if timeout is None else milliseconds(timeout)
    if timeout_ms == 0:
        raise ValueError("`timeout` must be positive")
    return _HandlerLimits(slots, version, list(continues), timeout_ms)


def _checked_sticky_ms(sticky: bool | Duration) -> int | None:
    if not sticky:
        return None
    ms = _STICKY_MS if sticky is True else milliseconds(sticky)
    if not 0 < ms <= _STICKY_MS_MAX:
        raise ValueError("`sticky` must be True, or a positive duration of at most an hour")
    return ms


def _built_in_offer_handler(name: str, handler: Handler) -> Registration:
    return Registration(
        name, handler, _BARGAINING_SLOTS, None, [], None, declared_options={}, is_trigger=True
    )


@checks_option_names
class Worker:
    """Claims tasks from Muster and runs their handlers.

    By default, the worker reads `MUSTER_URL` and `MUSTER_KEY` from the environment or from `./.env`. `key` can also
    be a function that returns a key.

    During a shutdown, the worker lets each task finish its current step, and then returns the task to the queue so
    that another worker can continue it. `drain_timeout` limits how long the worker waits for running steps. The
    environment variable `MUSTER_DRAIN_SECONDS` overrides `drain_timeout`.

    The `name` argument identifies the worker. Muster records this name with each attempt that the worker runs.

    The default name comes from `MUSTER_WORKER_NAME`. If that variable is not set, the name consists of the host name
    and the process id.

    Set `probe_port` or `MUSTER_PROBE_PORT` to serve the health probes `GET /ready` and `GET /live`.

    If a replay does not match its task's records, Muster holds the task until a worker with matching code claims it.
    With `strict=True`, the task fails instead, which suits tests.

    To negotiate prices, install `muster-agents[signing]` and set `signing_key` or `MUSTER_SIGNING_KEY`. The key is an
    Ed25519 seed of 32 bytes, encoded as base64 or hex.
    """

    def __init__(
        self,
        url: str | None = None,
        key: str | KeyFunction | None = None,
        *,
        drain_timeout: Duration = 25,
        signing_key: str | None = None,
        name: str | None = None,
        probe_port: int | None = None,
        strict: bool = False,
    ) -> None:
        self._is_strict = strict
        self._name = name
        self._probe_port = probe_port
        self._url = url
        self._key = key
        self._signing_key = signing_key
        self._drain_seconds = milliseconds(drain_timeout) / 1000
        self._handlers: dict[str, Registration] = {}
        self._unregistered: set[str] = set()
        self._consumers: list[Consumer] = []
        self._middleware: list[Middleware] = []
        self._watchdog: Watchdog | None = None
        self._is_stopping = False
        self._stops: asyncio.Queue[None] = asyncio.Queue()
        self._loop: asyncio.AbstractEventLoop | None = None

    @overload
    def task(
        self,
        capability: str,
        *,
        slots: int = ...,
        version: int | None = ...,
        continues: Sequence[int] = ...,
        timeout: Duration | None = ...,
        price: Amount | None = ...,
        floor: Amount | None = ...,
        metered: bool = ...,
        deal_lifetime: Duration | None = ...,
        disputes: bool = ...,
        handoffs: bool = ...,
        sticky: bool | Duration = ...,
    ) -> Callable[[H], H]: ...

    @overload
    def task(
        self,
        capability: TaskType[Input, Output],
        *,
        slots: int = ...,
        version: int | None = ...,
        continues: Sequence[int] = ...,
        timeout: Duration | None = ...,
        price: Amount | None = ...,
        floor: Amount | None = ...,
        metered: bool = ...,
        deal_lifetime: Duration | None = ...,
        disputes: bool = ...,
        handoffs: bool = ...,
        sticky: bool | Duration = ...,
    ) -> _TypedDecorator[Input, Output]: ...

    def task(
        self,
        capability: str | TaskType,
        *,
        slots: int = 10,
        version: int | None = None,
        continues: Sequence[int] = (),
        timeout: Duration | None = None,
        price: Amount | None = None,
        floor: Amount | None = None,
        metered: bool = False,
        deal_lifetime: Duration | None = None,
        disputes: bool = False,
        handoffs: bool = False,
        sticky: bool | Duration = False,
    ) -> Any:
        """Registers the decorated function as the handler of a capability.

        The worker runs up to `slots` tasks of this capability at the same time.

        To validate the input, give the handler a typed second parameter, as in `def refund(task, order: Order)`. That
        parameter receives the input, and must not have a default value. The return annotation declares the output type.
        You can also declare both types by passing a `TaskType`.

        Use `version` to keep incompatible new code from running old tasks. When a task records its first step, Muster
        stores the handler's `version` with the task. By default, only a handler with that version can continue the
        task. To accept tasks of other versions, list those versions in `continues`. For example, a handler with
        `version=2, continues=[1]` also continues tasks that started on version 1. A task that no connected worker can
        continue shows the warning `no_worker_version`.

        An attempt that takes longer than `timeout` fails with `TimedOut` and counts as a failed try. Without a limit, a
        handler that does nothing for an hour causes the warning `no_progress`.

        Set `price` to charge for each task. The buyer must then put that amount in escrow, or negotiate a deal first.
        If you also set `floor`, the worker negotiates automatically and never agrees to less than `floor`. An order
        that Muster has accepted keeps its price if you change `price` later. A buyer has a day to use a negotiated
        deal, unless you set `deal_lifetime`. If the handler calls `task.charge` instead of having a price, set
        `metered=True`, so that discovery tells buyers. Without `floor`, the worker answers each offer by insisting on
        `price`.

        Set `disputes=True` to let a buyer dispute a result during the task's review period (`review_ms`). The price
        then stays in escrow until you refund it, the buyer withdraws, or the operator decides.

        Set `handoffs=True` to accept handoffs automatically and run them with this handler. A handoff is a
        `task_handoff` message in which another agent offers you a task.

        Set `sticky` if the handler relies on local data, such as files. A parked task then resumes on the same worker,
        and a conversation's next turn also goes to that worker. If that worker is busy, the task waits up to 30 seconds
        for it. After that time, or if that worker is not connected, any worker can claim the task. To change the
        waiting time, set `sticky` to a duration.

        For the `sticky` option, workers with the same `name` count as one worker. If a worker with a different name
        takes over, `task.moved` is true.

        ```python
        @worker.task("shout", slots=5)
        async def shout(task):
            await task.write(task.text.upper())
        ```
        """
        explicit_type = capability if isinstance(capability, TaskType) else None
        name = explicit_type.capability if explicit_type else capability
        if not isinstance(name, str):
            raise TypeError('the first argument must be the capability name, as in @worker.task("support")')

        limits = _checked_limits(slots, version, continues, timeout)
        sticky_ms = _checked_sticky_ms(sticky)
        price_micros, floor_micros = checked_prices(price, floor)
        declared_options = declared_terms(price_micros, metered, deal_lifetime) | without_none(
            disputes=disputes or None, handoffs=handoffs or None
        )
        if name in self._handlers:
            raise ValueError(f"{name!r} already has a handler: register only one handler for each name")

        def register(handler: Handler) -> Handler:
            if explicit_type:
                check_takes_input(name, handler)
            wrapped = handler
            schema = None
            if task_type := explicit_type or declared_type(name, handler):
                register_handler_type(handler, task_type)
                wrapped = with_type(handler, task_type)
                schema = task_type.input_schema

            if price_micros:
                wrapped = requiring_price(wrapped, price_micros)
            self._handlers[name] = Registration(
                name,
                wrapped,
                *limits,
                schema,
                declared_options or None,
                sticky_ms=sticky_ms,
                middleware=self._middleware,
                is_strict=self._is_strict,
            )

            # The handler has a minimum price, so add a built-in handler that answers price offers. The server
            # turns each offer into a task, and uses `trigger` as that task's capability name.
            if floor_micros is not None:
                trigger = f"{ON_OFFER}:{name.strip()}"
                bargain = automatic_offer_handler(name, price_micros, floor_micros)
                self._handlers[trigger] = _built_in_offer_handler(trigger, bargain)
            return handler

        return register

    def on(
        self,
        type: str,
        *,
        slots: int = 10,
        version: int | None = None,
        continues: Sequence[int] = (),
        timeout: Duration | None = None,
        peers: bool = False,
    ) -> Callable[[H], H]:
        """Registers the decorated function as the handler for messages of this type.

        Each message runs as a task on one worker, with the payload in `task.input`. When the handler returns, Muster
        marks the message as acknowledged. If the task runs out of tries, Muster marks the message as rejected.

        `@worker.on("direct")` handles the direct messages that other agents send through realtime channels. With
        `peers=True`, it also handles those of other peers, such as browsers, which get as many slots again.
        `task.input["data"]` contains the message, and `task.peer` is its sender.

        To take part in team votes, register a handler with `@worker.on("vote")`. `task.text` contains the question.
        Return one of `task.options`, or return None to abstain.

        To respond to price offers, register a handler with `@worker.on("offer")`. Return True to accept, False or None
        to reject, or an amount to make a counter-offer. `task.input` contains the `amount` and `terms` that the buyer
        offers.

        After a counter-offer, accepting means splitting the difference between the two sides' latest offers. For
        example, the buyer offers 2 and you counter with 4. If the buyer accepts, the price is 3, not 4. Before you
        accept an offer, read `task.input["price"]` to see what the buyer would pay.

        ```python
        @worker.on("note")
        async def note(task):
            print("Received:", task.text)
        ```
        """
        if not isinstance(type, str) or not type:
            raise TypeError('the first argument must be the message type, as in @worker.on("note")')

        if type.startswith("offer:"):
            raise ValueError(
                'message types that begin with "offer:" are reserved for negotiations. To handle offers, '
                'use worker.on("offer")'
            )

        name = f"on:{type}"
        if peers and name != ON_DIRECT:
            raise ValueError('only the handler for "direct" supports `peers`')

        limits = _checked_limits(slots, version, continues, timeout)
        if name in self._handlers or (peers and ON_DIRECT_FROM_PEERS in self._handlers):
            raise ValueError(f"{type!r} already has a handler: register only one handler for each name")

        def register(handler: H) -> H:
            task_type = declared_type(name, handler)
            wrapped = with_type(handler, task_type) if task_type else handler
            if wrap := {"vote": wrap_vote_handler, "offer": wrap_offer_handler}.get(type):
                wrapped = wrap(wrapped)
            self._handlers[name] = Registration(
                name,
                wrapped,
                *limits,
                declared_options={"peers": True} if peers else {},
                is_trigger=True,
                middleware=self._middleware,
                is_strict=self._is_strict,
            )

            if peers:
                self._handlers[ON_DIRECT_FROM_PEERS] = replace(
                    self._handlers[name], capability=ON_DIRECT_FROM_PEERS, declared_options={}
                )
            return handler

        return register

    def unregister(self, *names: str) -> None:
        """Removes handlers that an earlier deployment registered. The removal happens when the worker starts.

        Each name is a capability, or `on:` followed by a message type, `vote` or `offer`. The removal applies to all
        workers of the agent. Muster cancels and refunds other owners' open tasks for a removed capability, and returns
        the messages of a removed handler to the mailbox. If the handler had begun a message, that message's next task
        fails with `handler_restarted`.

        Deleting a handler from your code does not unregister it, because another worker may still serve it. If none
        does, its tasks stay queued with the warning `no_worker`.

        ```python
        worker.unregister("proofread", "on:reminder")
        ```
        """
        if not all(isinstance(name, str) and name.strip() for name in names):
            raise TypeError('pass the names of handlers, as in worker.unregister("proofread", "on:reminder")')
        self._unregistered.update(names)

    def middleware(self, function: M) -> M:
        """Registers a function that wraps every run of a handler or a step.

        Define the function as `async def function(call, next)`. It must await `next()`, which runs the handler or step.
        The first middleware that you register is the outermost. During a replay, middleware is not called for steps
        that have already finished.

        An `except Exception` block around `next()` catches every exception that the handler or step raises,
        including `RetryLater`. The block does not run when the task is parked or cancelled.
        """
        self._middleware.append(function)
        return function

    def run(self) -> None:
        """Runs the worker until the process receives SIGTERM or Ctrl-C.

        Exits the process if the server rejects the worker. If an event loop is already running, use `serve` instead.
        """
        if is_imported_by_child():
            return
        try:
            with stopping_on_signals(self.stop):
                run_loop(self._serve(lambda text: print(text, file=sys.stderr)))
        except MusterError as error:
            raise SystemExit(str(error)) from None

    async def serve(self) -> None:
        """Runs the worker until `stop` is called.

        If you cancel the `serve` coroutine, the worker immediately returns its tasks to the queue.
        """
        await self._serve(lambda _: None)

    def stop(self) -> None:
        """Starts a graceful shutdown.

        The worker stops claiming tasks. Each running task finishes its current step, and then goes back to the queue.
        When `drain_timeout` expires or you call `stop` again, the worker returns the remaining tasks immediately.
        """
        self._is_stopping = True
        # Mark the attempts as draining now, in the caller's thread. Otherwise the event loop could start a
        # new step before it sees the stop request.
        for attempt in self._attempts():
            attempt.stop.is_draining = True
        if self._loop:
            self._loop.call_soon_threadsafe(self._stops.put_nowait, None)
        else:
            self._stops.put_nowait(None)

    async def _serve(self, print_status: Callable[[str], None]) -> None:
        if CHECKING_VARIABLE in os.environ:
            raise MusterError("A worker cannot be started during `muster-agents check`.", "checking")
        if not self._handlers:
            raise MusterError("Add a handler with @worker.task(...) before the worker runs.", "no_handler")
        settings = self._settings()
        with self._probe(settings):
            await self._serve_until_stopped(settings, print_status)

    def _settings(self) -> Settings:
        return find_settings(self._name, self._drain_seconds, self._probe_port)

    def _probe(self, settings: Settings) -> AbstractContextManager[None]:
        if not settings.probe_port:
            return nullcontext()
        # Imported here, because loading an HTTP server would slow the start of every client.
        from .probe import serving_probe

        checks = {"/live": self._is_live, "/ready": self._is_ready}
        return serving_probe(settings.probe_host, settings.probe_port, checks)

    def _is_live(self) -> bool:
        return not (self._watchdog and self._watchdog.is_hung)

    def _is_ready(self) -> bool:
        is_connected = all(consumer.channel.is_ready.is_set() for consumer in self._consumers)
        return bool(self._consumers) and is_connected and self._is_live() and not self._is_stopping

    async def _serve_until_stopped(self, settings: Settings, print_status: Callable[[str], None]) -> None:
        api = Api(self._url, self._key, "MUSTER_KEY")
        unwinding = UnwindingHandlers()
        self._loop = asyncio.get_running_loop()
        working = asyncio.create_task(self._work(api, settings.name, unwinding, print_status))

        try:
            await self._until_stopped(working)
            if working.done():
                return working.result()
            if count := len(self._attempts()):
                print_status(
                    f"Finishing {count} task(s). Send the signal again to return them to the queue "
                    "immediately."
                )
            await self._drain(settings.drain_seconds)
        finally:
            if self._attempts() and not working.done():
                for attempt in self._attempts():
                    attempt.end("shutdown")
                await self._drain(_RELEASE_SECONDS)
            releases = asyncio.gather(*(consumer.release_if_disconnected() for consumer in self._consumers))
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(releases, _RELEASE_UNBEGUN_SECONDS)
            working.cancel()
            await asyncio.wait([working])
            await self._until_stopped(asyncio.create_task(unwinding.finished()))
            await api.close()
            self._loop = None
            self._stops = asyncio.Queue()
            self._is_stopping = False

    async def _until_stopped(self, work: asyncio.Future[Any], seconds: float | None = None) -> None:
        stopped = asyncio.create_task(self._stops.get())
        try:
            await asyncio.wait([work, stopped], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopped.cancel()

    async def _drain(self, seconds: float) -> None:
        async def drain_all() -> None:
            await asyncio.gather(*(consumer.drain() for consumer in self._consumers))

        draining = asyncio.create_task(drain_all())
        try:
            await self._until_stopped(draining, seconds)
        finally:
            draining.cancel()

    async def _work(
        self, api: Api, name: str, unwinding: UnwindingHandlers, print_status: Callable[[str], None]
    ) -> None:
        negotiator = Negotiator(api, self._signing_key)
        registrations = self._registrations()
        agent_id = await declare_handlers(api, negotiator, registrations)
        await unregister_handlers(api, self._unregistered, self._handlers.values())
        context = WorkerContext(api, negotiator, agent_id, name, self._chunk_interval, unwinding)
        # One connection serves at most SLOTS_MAX slots, so a handler may need several consumers.
        self._consumers = [
            self._consumer(context, registration, min(SLOTS_MAX, registration.slots - first_slot))
            for registration in registrations
            for first_slot in range(0, registration.slots, SLOTS_MAX)
        ]

        async def report_start() -> None:
            for consumer in self._consumers:
                await consumer.channel.is_ready.wait()
            print_status(f"Serving {', '.join(self._handlers)} for {api.url}")

        watchdog = Watchdog(api, self._consumers)
        self._watchdog = watchdog
        tasks = [
            asyncio.create_task(work)
            for work in (watchdog.run(), report_start(), *(consumer.run() for consumer in self._consumers))
        ]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def _registrations(self) -> list[Registration]:
        """Returns the handlers, and adds one that answers offers if a capability is not negotiable."""
        registrations = list(self._handlers.values())
        has_fixed_terms = any(
            (registration.declared_options or {}).keys() & {"price", "metered"}
            and f"{ON_OFFER}:{registration.capability.strip()}" not in self._handlers
            for registration in registrations
        )
        if has_fixed_terms and ON_OFFER not in self._handlers:
            registrations.append(_built_in_offer_handler(ON_OFFER_FIXED, insist_on_price))
        return registrations

    def _consumer(self, context: WorkerContext, registration: Registration, slots: int) -> Consumer:
        return Consumer(context, registration, slots)

    def _attempts(self) -> list[Attempt]:
        # The dict is copied first, because other threads call this method too.
        return [attempt for consumer in self._consumers for attempt in list(consumer.attempts)]

    def _chunk_interval(self) -> float:
        return min(0.2, sum(len(consumer.attempts) for consumer in self._consumers) / _CHUNKS_PER_SECOND)
