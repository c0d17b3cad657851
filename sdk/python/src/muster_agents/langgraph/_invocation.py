"""Runs a graph from an input or from answers up to its next stop, while steps record what it does.

The graph runs in the background. A step streams its output until there are rows, and returns those. A replay gives the
recorded rows to the saver, and the first step without a record resumes the graph from them.
"""

import asyncio
import json
import uuid
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from langchain_core.messages import BaseMessage
from langchain_core.runnables import RunnableConfig
from langgraph.channels import UntrackedValue
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.config import get_config
from langgraph.types import Command, Send

from .._attempt.attempt import node_key, node_output, node_started
from .._operations.meters import only_records
from .._operations.steps import Step
from .._shared.errors import Fatal, ReplayDiverged, RetryLater
from .._shared.notifier import Notifier
from .._shared.values import Object
from .._worker.task import Task
from ._callbacks import Callbacks, node_id_in
from ._journal import Entry, Journal
from ._limits import Limits
from ._memory import Graph, Memory
from ._records import Row, StepResult, Stop
from ._saver import Saver, Writes
from ._steering import Inbox, node_steering
from ._usage import Usage
from ._view import View

_STEP = "graph"
# A node's writes wait this long for the checkpoint that usually follows, so that both need only one step.
_BATCH_SECONDS = 0.02
# Tells a subgraph that its parent resumes.
_RESUMING = "__pregel_resuming"
# The channels that tell which nodes are due: by an edge, and by a `Send`.
_EDGE_TO = "branch:to:"
_SENDS = "__pregel_tasks"


@dataclass
class Run:
    """What the invocations of one call of `run` share."""

    task: Task
    graph: Graph
    config: RunnableConfig
    options: Object
    saver: Saver
    view: View
    memory: Memory
    inbox: Inbox
    # From its first step. The others have it as their id.
    id: str | None = None


class Invocation:
    """`input` is `...` for the conversation."""

    def __init__(self, run: Run, input: Any) -> None:
        self._run = run
        self._input = input
        self._has_replayed = False
        self._limits = Limits()
        self._changed = Notifier()
        self._usage = Usage(run.task._attempt, self._changed)
        self._journal: Journal | None = None
        self._callbacks: Callbacks | None = None
        self._running: asyncio.Task[None] | None = None
        self._stored: Future[None] | None = None

    async def until_stop(self) -> Stop | None:
        """Returns the journal's stop, or None after a step of an older library, which is one superstep."""
        run = self._run
        # The graph's nodes wait for a budget, in place of the steps that record them.
        token = only_records.set(True)
        try:
            while True:
                # By its arguments a replay tells the first step from those of the task's other runs.
                arguments = () if run.id else (run.graph.get_name(), _comparable(self._input))
                record: StepResult | list[Any] = await run.task.step(
                    Step(_STEP, id=run.id), self._step, *arguments
                )
                if isinstance(record, list):
                    run.saver.load_tables(record)
                    run.memory.skip()
                    return None
                # Not earlier, so that parallel runs begin their first steps in the order of their calls.
                await run.memory.load(run.saver)
                run.id = run.id or record["run"]
                run.view.load(record)
                if self._stored:
                    self._stored.set_result(None)
                else:
                    self._replay(record)
                if stop := record.get("stop"):
                    if not self._journal:
                        self._check_due_nodes()
                    return stop
        finally:
            # The garbage collector closes an abandoned coroutine in another context.
            with suppress(ValueError):
                only_records.reset(token)
            await self._close()

    def on_load(self, config: RunnableConfig, saved: CheckpointTuple) -> CheckpointTuple:
        given = config["configurable"]
        if given.get(_RESUMING) and saved.metadata.get("parents") != given.get("checkpoint_map"):
            # A subgraph with its own memory had not begun. It would ignore its input, and return its last result.
            given[_RESUMING] = False
            self._limits.forget(given["checkpoint_ns"])
        self._run.view.note_state(saved.checkpoint["channel_values"])
        for _, channel, value in saved.pending_writes or ():
            self._run.view.note_state({channel: value})
        return self._limits.restore(config, saved)

    def on_checkpoint(self, config: RunnableConfig, row: Row) -> None:
        if self._journal:
            self._journal.add_checkpoint(row, node_id_in(config.get("metadata")))

    def on_writes(self, row: Row, writes: Writes) -> None:
        if self._journal:
            self._journal.add_writes(row, writes)

    def _replay(self, record: StepResult) -> None:
        if "run" in record and record.get("after") != self._run.memory.upto:
            raise ReplayDiverged(
                "the graph cannot be replayed, because an earlier attempt started the graph from a different "
                "state. Muster finds the saved state by the graph's name or the `memory` option. If you changed "
                "either one, undo the change"
            )
        self._has_replayed = True
        self._run.saver.load(record)
        for row in record.get("rows", ()):
            self._limits.count(row)
        # The input is in the rows, but an answer only once its node has finished.
        if not (isinstance(self._input, Command) and self._input.resume):
            self._input = None

    def _check_due_nodes(self) -> None:
        """LangGraph would pass over a node that a deploy has renamed or removed, and end as if all were done."""
        run = self._run
        if not (saved := run.saver.get_tuple({"configurable": {"thread_id": run.saver.thread}})):
            return
        writes = [write[1:] for write in saved.pending_writes or ()]
        for channel, value in [*saved.checkpoint["channel_values"].items(), *writes]:
            due = [channel.removeprefix(_EDGE_TO)] if channel.startswith(_EDGE_TO) else []
            if channel == _SENDS:
                due = [
                    it.node for it in (value if isinstance(value, list) else [value]) if isinstance(it, Send)
                ]
            if missing := [name for name in due if name not in run.graph.nodes]:
                raise ReplayDiverged(
                    f"the graph no longer has the node {missing[0]!r}, which this task must run next: "
                    "restore that node"
                )

    async def _step(self, *_: Any) -> Any:
        """Only a step's next try can take output back.

        So a try that has shown a discarded reply runs to its end, and leaves its result and its corrected output to
        the next try. No request is repeated.
        """
        state = self._run.task._attempt.scope().state
        if "corrected" in state:
            parts, result = json.loads(state.pop("corrected"))
            for part in parts:
                await self._run.task.part(part)
        else:
            recorded, needs_correction = await self._show_entries()
            result = self._result_of(recorded)
            if needs_correction:
                state["corrected"] = json.dumps([recorded.output.parts, result])
                raise RetryLater(
                    0,
                    "the graph has discarded a reply that clients have already received. The task restarts its "
                    "stream to remove that reply",
                )
        if started := [request for row in result.get("rows", ()) for request in row.pop("started", ())]:
            state["started"] = json.dumps(started)
        return result

    async def _show_entries(self) -> tuple[Entry, bool]:
        """Returns the entries of one step, and whether readers have got parts that were withdrawn."""
        journal, recorded, needs_correction = self._journal or await self._start(), Entry(), False
        while not recorded.ends_step:
            await self._usage.until_ready(journal)
            await self._changed.until(lambda: not journal.would_end_step_early(), _BATCH_SECONDS)
            entry, self._stored = journal.take()
            if entry.error:
                raise entry.error
            for withdrawn in entry.withdrawn:
                entry.output.remove(withdrawn)
                needs_correction |= recorded.output.remove(withdrawn)
            for part in () if needs_correction else entry.output.parts:
                await self._run.task.part(part)
            recorded.extend(entry)
        await self._usage.await_reports()
        self._usage.raise_if_refused()
        return recorded, needs_correction

    def _result_of(self, recorded: Entry) -> Object:
        identity: StepResult = (
            {} if self._run.id else {"run": uuid.uuid4().hex[:8], "after": self._run.memory.upto}
        )
        fields: StepResult = {
            **identity,
            "rows": recorded.rows,
            "pieces": self._run.saver.pieces.take_added(),
            "stop": recorded.stop,
            **recorded.output.record(),
        }
        return {name: value for name, value in fields.items() if value}

    async def _start(self) -> Journal:
        await self._run.memory.load(self._run.saver)
        if self._has_replayed:
            self._check_due_nodes()
        if self._input is ...:
            self._input = await self._run.memory.conversation()
        loop = asyncio.get_running_loop()
        self._journal = Journal(
            self._run.view, self._run.inbox, lambda: loop.call_soon_threadsafe(self._changed.notify)
        )
        self._callbacks = Callbacks(self._journal, self._run.view, self._usage)
        self._run.saver.listener = self
        self._running = loop.create_task(self._run_graph(self._journal, self._callbacks))
        return self._journal

    async def _run_graph(self, journal: Journal, callbacks: Callbacks) -> None:
        node_output.set(lambda part: journal.write(_calling_node(), part))
        node_steering.set(lambda: self._run.inbox.take(_calling_node()))
        node_key.set(_idempotency_key)
        node_started.set(lambda request: journal.note_started(_calling_node(), request))
        try:
            journal.stop(self._run.saver.values.store(await self._result(callbacks)))
        except Exception as error:
            callbacks.failures.decide_retry(error)
            journal.fail(error)
        except BaseException:
            journal.fail(RuntimeError("the graph was cancelled"))
            raise

    async def _result(self, callbacks: Callbacks) -> Any:
        """What `ainvoke` would return, without what cannot be stored."""
        run, result = self._run, None
        config = _with_callbacks(run.config, [callbacks, callbacks.gate])
        # The mode "messages" makes models stream, and gives each message an id.
        own = {"stream_mode": ["messages", "values"], "subgraphs": True, "durability": "sync"}
        options = {"output_keys": run.graph.output_channels, **run.options, **own}
        async for namespace, mode, data in run.graph.astream(self._input, config, **options):
            is_interrupt = isinstance(data, dict) and "__interrupt__" in data
            if mode == "values" and not namespace and not is_interrupt:
                result = data
        if isinstance(options["output_keys"], str) or result is None:
            return result
        channels = run.graph.channels
        return {name: it for name, it in result.items() if not isinstance(channels[name], UntrackedValue)}

    async def _close(self) -> None:
        self._run.saver.listener = None
        if self._callbacks and self._running:
            self._callbacks.is_closed = True
            self._running.cancel()
            await asyncio.wait([self._running])
            await self._usage.await_reports()


def _comparable(input: Any) -> Any:
    """Without the ids of messages, which are drawn anew in a replay."""
    match input:
        case BaseMessage():
            return input.content
        case dict():
            return {name: _comparable(value) for name, value in input.items()}
        case list():
            return list(map(_comparable, input))
    return None if input is ... else input


def _calling_node() -> str:
    with suppress(RuntimeError):
        return node_id_in(get_config().get("metadata"))
    return ""


def _idempotency_key() -> str:
    """A node's id comes from its checkpoint, which is stored before the node runs."""
    if id := _calling_node():
        return id
    raise Fatal("in a graph, idempotency_key() can only be called inside a node or a @task")


def _with_callbacks(config: RunnableConfig, handlers: list[Any]) -> RunnableConfig:
    given = config.get("callbacks") or []
    if isinstance(given, list):
        return {**config, "callbacks": [*given, *handlers]}
    manager = given.copy()
    for handler in handlers:
        manager.add_handler(handler)
    return {**config, "callbacks": manager}
