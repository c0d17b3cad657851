"""Runs a graph until it ends or is interrupted, and records its progress in the task's steps.

The graph runs in the background. It puts its output and its *rows* into a queue, the `Journal`. A row is the
JSON form of a LangGraph checkpoint or of a node's writes.

Meanwhile, this module runs one step after another. Each step streams the queued output until new rows arrive,
and returns those rows as its result. A replay loads the recorded rows into the checkpointer. The first step
that has no record then resumes the graph from those rows.
"""

import asyncio
import functools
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
from langgraph.pregel._loop import PregelLoop
from langgraph.types import Command

from .._attempt.graph_nodes import NodeCalls, Send, current_node
from .._frameworks.failures import fail_task, fatal_error
from .._old_records.langgraph import load_tables
from .._operations.meters import is_budget_exempt
from .._operations.steps import Step
from .._shared.errors import ReplayDiverged, RetryLater, as_library_error, library_fatal
from .._shared.notifier import Notifier
from .._shared.values import Object, digest
from .._worker.task import Task
from ._callbacks import Callbacks, node_id_in
from ._context import NodeContexts
from ._gate import CompletionGate
from ._journal import Journal, JournalEntry
from ._limits import UsedLimits
from ._memory import Graph, Memory
from ._next_nodes import check_next_nodes
from ._records import Row, StepResult, Stop
from ._saver import Saver, Writes
from ._sent_messages import SentMessages, progress_of_node
from ._steering import SteeringInbox, node_steering
from ._usage import GraphUsage
from ._view import View

_STEP_NAME = "graph"
# After a node's writes arrive, wait this long for the checkpoint that usually follows. One step can then
# record both.
_BATCH_SECONDS = 0.02
# The config key that tells a subgraph that its parent is resuming.
_RESUMING = "__pregel_resuming"


@dataclass
class GraphRun:
    """The state that all invocations within one call of `run` share."""

    task: Task
    graph: Graph
    config: RunnableConfig
    options: Object
    saver: Saver
    view: View
    memory: Memory
    inbox: SteeringInbox
    contexts: NodeContexts
    # The id of this graph run. The run's first step generates it, and the later steps use it as their step
    # id.
    id: str | None = None


class Invocation:
    """One call of the graph's `astream`. `input` is `...` if the graph should receive the conversation."""

    def __init__(self, run: GraphRun, input: Any) -> None:
        self._run = run
        self._input = input
        self._has_replayed = False
        self._limits = UsedLimits()
        self._changed = Notifier()
        self._usage = GraphUsage(run.task._attempt, self._changed)
        self._sent = SentMessages()
        self._journal: Journal | None = None
        self._callbacks: Callbacks | None = None
        self._running: asyncio.Task[None] | None = None
        self._rows_stored: Future[None] | None = None

    async def until_stop(self) -> Stop | None:
        """Runs the graph until it stops, and returns the reason.

        Returns None after replaying a step that _old_records/langgraph.py reads.
        """
        run = self._run
        has_old_records = run.task._attempt.replay.records.oldest_format == 0
        # Each node checks the budget before it begins, so the steps that record the nodes skip that check.
        token = is_budget_exempt.set(run.task._attempt, True)

        try:
            while True:
                # A task may run several graphs. The first step of each graph run gets arguments, so that a
                # replay can tell the runs apart.
                arguments = () if run.id else (run.graph.get_name(), _comparable(self._input))
                step = Step(_STEP_NAME, id=run.id, repeatable=True)
                record: StepResult = await run.task.step(step, self._step, *arguments)
                if has_old_records and load_tables(run.saver, run.saver.thread, record):
                    run.memory.skip()
                    return None
                # Load the memory only after the first step. Loading it earlier could change the order in
                # which parallel runs begin their first steps.
                await run.memory.load(run.saver)
                run.id = run.id or record["run"]
                run.view.load(record)
                # If the step has just run, the graph's next nodes are waiting for it to be stored, so let
                # them begin. Otherwise the step was replayed, and its recorded result must be loaded into the
                # checkpointer.
                if self._rows_stored:
                    self._rows_stored.set_result(None)
                else:
                    self._replay(record)
                if stop := record.get("stop"):
                    if not self._journal:
                        self._check_next_nodes_exist()
                    return stop
        finally:
            # `reset` fails if the garbage collector closes this coroutine, because that happens in another
            # context.
            with suppress(ValueError):
                is_budget_exempt.reset(token)
            await self._close()

    def on_load(self, config: RunnableConfig, saved: CheckpointTuple) -> CheckpointTuple:
        configurable = config["configurable"]
        if configurable.get(_RESUMING) and saved.metadata.get("parents") != configurable.get(
            "checkpoint_map"
        ):
            # The checkpoint is from an earlier run of a subgraph that keeps its own state. A subgraph that
            # resumed from this checkpoint would ignore its input and return its last result, so start the
            # subgraph afresh.
            configurable[_RESUMING] = False
            self._limits.forget(configurable["checkpoint_ns"])

        self._run.view.mark_known(saved.checkpoint["channel_values"])
        for _, channel, value in saved.pending_writes or ():
            self._run.view.mark_known({channel: value})
        return self._limits.restore(config, saved)

    def on_begin(self, loop: PregelLoop) -> None:
        """Checks a subgraph that resumes."""
        config = loop.checkpoint_config
        if not (config["configurable"].get(_RESUMING) and config["configurable"].get("checkpoint_ns")):
            return

        writes = loop.checkpoint_pending_writes
        saved = CheckpointTuple(config, loop.checkpoint, loop.checkpoint_metadata, pending_writes=writes)
        try:
            check_next_nodes(saved, loop.nodes, loop.specs)
        except ReplayDiverged as error:
            # The node or the tool that runs the subgraph might catch the error.
            fail_task(self._run.task._attempt, error)

    def on_checkpoint(self, config: RunnableConfig, row: Row) -> None:
        if self._journal:
            self._journal.add_checkpoint(row, node_id_in(config.get("metadata")))

    def on_writes(self, row: Row, writes: Writes) -> None:
        if self._journal:
            self._journal.add_writes(self._run.contexts.with_changes(row), writes)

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
            self._run.contexts.replay(row)

        # The recorded rows already contain the graph's input, so do not pass it again. The exception is an
        # input that answers an interrupt. An answer is recorded only after its node has finished, so it may
        # still be needed.
        if not (isinstance(self._input, Command) and self._input.resume):
            self._input = None

    def _check_next_nodes_exist(self) -> None:
        run = self._run
        if saved := run.saver.get_tuple({"configurable": {"thread_id": run.saver.thread}}):
            check_next_nodes(saved, run.graph.nodes, run.graph.channels)

    async def _step(self, *_: Any) -> Any:
        """The function that each step runs. It streams the graph's output, and returns the new checkpoint
        data (rows).

        The graph may discard a model reply that this step has already streamed. The only way to remove
        streamed output is to retry the step. So the step first runs to its end, saves its result and the
        corrected output, and then asks to be retried. The retry only writes what was saved, and repeats no
        model request.
        """
        scope = self._run.task._attempt.scope()
        state = scope.state
        if "corrected" in state:
            parts, result = json.loads(state.pop("corrected"))
            for part in parts:
                await self._run.task.part(part)
        else:
            with self._sent.stored_in(scope):
                recorded, needs_correction = await self._stream_entries()
            result = self._step_result(recorded)
            if needs_correction:
                state["corrected"] = json.dumps([recorded.output.parts, result])
                raise as_library_error(
                    RetryLater(
                        0,
                        "the graph has discarded a reply that clients have already received. The task restarts its "
                        "stream to remove that reply",
                    )
                )

        if started := [request for row in result.get("rows", ()) for request in row.pop("started", ())]:
            state["started"] = json.dumps(started)
        return result

    async def _stream_entries(self) -> tuple[JournalEntry, bool]:
        """Writes the graph's queued output to the stream, until there is enough progress to end the step.

        Returns the merged journal entries, and whether the graph discarded any output that was already
        written.
        """
        journal = self._journal or await self._start()
        recorded = JournalEntry()
        needs_correction = False

        while not recorded.ends_step:
            await self._usage.until_ready(journal)
            await self._changed.until(lambda: not journal.would_end_step_early(), _BATCH_SECONDS)
            entry, self._rows_stored = journal.take()
            for node_name, withdrawn in entry.withdrawn:
                was_unsent = entry.output.remove(withdrawn)
                was_sent_by_this_step = recorded.output.remove(withdrawn)
                needs_correction |= was_sent_by_this_step
                if not was_unsent and not was_sent_by_this_step:
                    message = (
                        f"the node {node_name!r} has failed or discarded a model's reply, but clients have received "
                        "that reply for good. Pass `stream=False` to run(), or give the call the tag `nostream`"
                    )
                    fail_task(self._run.task._attempt, fatal_error(message, "output_not_taken_back"))
            if entry.error:
                raise entry.error
            if not needs_correction:
                for part in entry.output.parts:
                    await self._run.task.part(part)
            recorded.extend(entry)

        await self._usage.await_reports()
        self._usage.raise_if_report_failed()
        return recorded, needs_correction

    def _step_result(self, recorded: JournalEntry) -> Object:
        identity: StepResult = {}
        if not self._run.id:
            identity = {"run": uuid.uuid4().hex[:8], "after": self._run.memory.upto}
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
        if not self._run.id:
            await self._run.memory.log_if_missing()
        if self._has_replayed:
            self._check_next_nodes_exist()
        if self._input is ...:
            self._input = await self._run.memory.conversation()

        self._sent.load(self._run.task._attempt.replay.records)
        loop = asyncio.get_running_loop()
        self._journal = Journal(
            self._run.view,
            self._run.inbox,
            on_change=lambda: loop.call_soon_threadsafe(self._changed.notify),
        )
        self._callbacks = Callbacks(
            self._run.graph, self._journal, self._run.view, self._usage, self._run.contexts, self._sent
        )
        self._run.saver.listener = self
        self._running = loop.create_task(self._run_graph(self._journal, self._callbacks))
        return self._journal

    async def _run_graph(self, journal: Journal, callbacks: Callbacks) -> None:
        # A node can use the task to write output, read steering messages, get an idempotency key, start a child
        # or send a message. Route those calls to this invocation.
        calls = NodeCalls(
            write=lambda part: journal.write(_calling_node(), part),
            idempotency_key=_idempotency_key,
            count_request=lambda request: journal.count_request(_calling_node(), request),
            send_once=functools.partial(self._send_message, journal),
            add_started_child=lambda request: journal.add_started_child(_calling_node(), request),
        )
        current_node.set(self._run.task._attempt, calls)
        node_steering.set(lambda: self._run.inbox.take(_calling_node()))

        try:
            journal.stop(self._run.saver.values.store(await self._stream_graph(callbacks)))
        except Exception as error:
            callbacks.failures.decide_retry(error)
            journal.fail(error)
        except BaseException:
            journal.fail(RuntimeError("the graph was cancelled"))
            raise

    async def _send_message(self, journal: Journal, recipient: str, key: str, send: Send) -> None:
        node_id = _calling_node()
        stem = digest([node_id, recipient, progress_of_node()])
        place = f"{stem}#{journal.count_request(node_id, stem)}"
        await self._sent.send_once(journal.messages_of(node_id), place, key, send)

    async def _stream_graph(self, callbacks: Callbacks) -> Any:
        """Runs the graph, and returns what `ainvoke` would return, without the values that cannot be stored."""
        run = self._run
        result = None
        # The gate is a second callback handler. It delays a node until the earlier rows are stored and the
        # budget allows the node to run.
        config = _with_callbacks(
            run.config, [callbacks, callbacks.gate, CompletionGate(callbacks.gate, callbacks)]
        )
        # The mode "messages" makes models stream, and gives each message an id.
        required_options = {"stream_mode": ["messages", "values"], "subgraphs": True, "durability": "sync"}
        options = {"output_keys": run.graph.output_channels, **run.options, **required_options}
        async for namespace, mode, data in run.graph.astream(self._input, config, **options):
            is_interrupt = isinstance(data, dict) and "__interrupt__" in data
            if mode == "values" and not namespace and not is_interrupt:
                result = data

        if isinstance(options["output_keys"], str) or result is None:
            return result
        channels = run.graph.channels
        return {
            name: value for name, value in result.items() if not isinstance(channels[name], UntrackedValue)
        }

    async def _close(self) -> None:
        self._run.saver.listener = None
        if self._callbacks and self._running:
            self._callbacks.is_closed = True
            self._running.cancel()
            await asyncio.wait([self._running])
            await self._usage.await_reports()


def _comparable(input: Any) -> Any:
    """Returns the input without the ids of its messages, because a replay generates different ids."""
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
    """Returns the node's id as its idempotency key.

    The id is the same after a crash, because it derives from a checkpoint that is stored before the node
    runs.
    """
    if id := _calling_node():
        return id
    raise library_fatal("in a graph, idempotency_key() can only be called inside a node or a @task")


def _with_callbacks(config: RunnableConfig, handlers: list[Any]) -> RunnableConfig:
    callbacks = config.get("callbacks") or []
    if isinstance(callbacks, list):
        return {**config, "callbacks": [*callbacks, *handlers]}
    manager = callbacks.copy()
    for handler in handlers:
        manager.add_handler(handler)
    return {**config, "callbacks": manager}
