"""The *journal*, which queues a running graph's output and checkpoint data until a step may safely record
them.

The checkpoint data is kept as *rows*. A row is the JSON form of a checkpoint or of a node's writes.

Recording too early is unsafe. Once a step is recorded, its output cannot be removed from the stream, and a
replay resumes the graph from its rows. The journal therefore delays five things.

A checkpoint is delayed until a node starts from it. LangGraph skips an `interrupt_before` or
`interrupt_after` at the checkpoint from which it resumes, so a replay could otherwise skip that interrupt.

A node's `interrupt()` is delayed until the graph has stopped. Until then, the recorded rows must still match
the answers to the earlier interrupts.

The output of a node that runs in parallel with others is delayed until the node's writes arrive.

So is a model's reply that a later node may replace.

While a model's reply is being streamed, everything else is delayed, so that no step records half of a reply.
The reply may still have to be removed (*withdrawn*), for example if the model call fails.

This module does no I/O, and any thread may call it.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Hashable, Set
from concurrent.futures import Future
from dataclasses import dataclass, field

from langchain_core.messages import AIMessage, BaseMessage
from langgraph.constants import START

from .._frameworks.response_parts import Phases
from .._messages.history import text_of
from .._shared.documents import TaskRequest
from .._shared.parts import WorkerPart
from .._shared.values import Object
from ._memory import Graph
from ._messages import messages_in
from ._records import Row, Stop
from ._saver import Writes
from ._sent_messages import NodeMessages
from ._steering import SteeringInbox
from ._view import Output, View, content_parts

_ERROR = "__error__"
# This write accompanies the error of a node that has an error handler.
_ERROR_SOURCE = "__error_source_node__"
_INTERRUPT = "__interrupt__"


@dataclass
class ModelReply:
    """The output of one model call, which is tracked in case it has to be withdrawn."""

    output: Output = field(default_factory=Output)
    phases: Phases = field(default_factory=Phases)
    # The message's id and text, once the call has succeeded.
    id: str | None = None
    text: str | None = None


@dataclass
class Node:
    """One run of a node or of a `@task`, which LangGraph calls a task."""

    id: str
    name: str
    # The namespace of its graph.
    ns: str
    # The node's own id, and the ids of the nodes that it runs inside.
    lineage: frozenset[str]
    is_private: bool
    # The graph that this node consists of, if it was added as a subgraph.
    subgraph: Graph | None = None
    # Whether a node's own code has called a subgraph that contains this node.
    is_called_by_code: bool = False
    # Whether a later node may replace this node's answer.
    is_checked: bool = False
    counters: Object = field(default_factory=dict)
    # Whether running the node again would repeat work. This becomes true when the node calls a model,
    # finishes a tool call, or begins a second tool call.
    has_effects: bool = False
    has_called_tool: bool = False
    has_called_model: bool = False
    # Identifies the requests that this run has made, such as posts and messages, oldest first.
    requests: list[str] = field(default_factory=list)
    # The realtime messages of this run.
    messages: NodeMessages = field(default_factory=NodeMessages)
    # Whether the node belongs to `create_agent`. Such a node may discard a model's reply, so a reply is part
    # of the answer only if the node returns it.
    is_agent_node: bool = False
    # The node's model replies, by model call. They are kept until the node has finished.
    replies: defaultdict[Hashable, ModelReply] = field(default_factory=lambda: defaultdict(ModelReply))


@dataclass
class JournalEntry:
    """Output and rows that must be recorded in the same step."""

    output: Output = field(default_factory=Output)
    rows: list[Row] = field(default_factory=list)
    # The replies in earlier entries that turned out not to be part of the answer, each with its node's name.
    withdrawn: list[tuple[str, Output]] = field(default_factory=list)
    # The reason why the graph stopped, or the error with which it failed.
    stop: Stop | None = None
    error: BaseException | None = None

    @property
    def ends_step(self) -> bool:
        return bool(self.rows or self.stop)

    def extend(self, later: "JournalEntry") -> None:
        self.output.extend(later.output)
        self.rows += later.rows
        self.withdrawn += later.withdrawn
        self.stop = later.stop or self.stop
        self.error = later.error or self.error


class Journal:
    def __init__(
        self,
        view: View,
        inbox: SteeringInbox,
        on_change: Callable[[], object],
    ) -> None:
        self._inbox = inbox
        self._view = view
        self._on_change = on_change
        self._lock = threading.RLock()
        self._earlier_texts = dict(view.unfinished_texts)
        self._nodes: dict[str, Node] = {}
        self._running: dict[str, Node] = {}
        # The nodes that have ended, but whose writes have not arrived yet.
        self._unwritten: dict[str, Node] = {}
        # `_ready` has the entries that the next step may record. `_deferred` has the entries that must wait
        # until the model's current reply has finished streaming.
        self._ready: list[JournalEntry] = []
        self._deferred: list[JournalEntry] = []
        self._streaming: Hashable = None
        # The buffered output of parallel nodes, by the model call or write that produced it.
        self._buffered: dict[Hashable, tuple[Node, Output]] = {}
        # For each graph namespace, the entry that is delayed until the next node starts.
        self._before_node: dict[str, JournalEntry] = {}
        # For each subgraph's namespace, the id of the node that runs the subgraph.
        self._owners: dict[str, str] = {}
        self._before_stop = JournalEntry()
        self._interrupts: list[str] = []
        self._stopped_subgraphs: dict[str, None] = {}
        # The child tasks that nodes have started, but that are not recorded yet. The keys are the children's
        # idempotency keys.
        self._started: dict[str, tuple[Node, TaskRequest]] = {}
        # A future that completes once a step has stored the newest rows in `_ready`.
        self._stored: Future[None] | None = None
        # Whether more rows are expected soon, which could share a step with the ready ones.
        self.expects_rows = True

    # Nodes

    def start_node(self, node: Node) -> Future[None] | None:
        """Registers a node that is starting, and returns a future that the node must wait for.

        The future completes when the earlier nodes' rows are stored, so that a crash cannot repeat those
        nodes.
        """
        with self._lock:
            self._nodes[node.id] = node
            self._running[node.id] = node
            if node.name == START:
                return None
            if entry := self._before_node.pop(node.ns, None):
                self._add(entry)
            self.expects_rows = not self._has_rows()
            self._on_change()
            return self._stored

    def end_node(self, node: Node, has_failed: bool) -> None:
        with self._lock:
            self._running.pop(node.id, None)
            if has_failed:
                self._withdraw(node, list(node.replies))
                self._buffered = {
                    source: (writer, output)
                    for source, (writer, output) in self._buffered.items()
                    if node.id not in writer.lineage
                }
            elif node.name != START:
                self._unwritten[node.id] = node
            self._on_change()

    def is_idle_except(self, ids: Set[str]) -> bool:
        """Returns whether nothing is running except these nodes and the nodes that they run inside."""
        with self._lock:
            return self._running.keys() <= {outer for id in ids for outer in self._nodes[id].lineage}

    def can_resume_at(self, ids: Set[str]) -> bool:
        """Returns whether the task can leave the worker (be *parked*) before these nodes begin.

        The task can leave only if the later replay would not repeat any work.
        """
        with self._lock:
            is_recorded = not (self._ready or self._deferred or self._unwritten)
            has_effects = any(node.has_effects for node in self._running.values())
            # The code that has called a subgraph would run again from its first line.
            is_called_by_code = any(self._nodes[id].is_called_by_code for id in ids)
            return is_recorded and not has_effects and not is_called_by_code and self.is_idle_except(ids)

    def stop_subgraph(self, node: Node) -> None:
        """Handles a node that was stopped by an `interrupt_before` or `interrupt_after` in a subgraph.

        If subgraphs are nested, this method is called for every enclosing node, but remembers only the node
        that directly runs the interrupted subgraph. That subgraph can be recognized because it has a
        checkpoint from which no node has started.
        """
        with self._lock:
            if any(self._owners.get(ns) == node.id for ns in self._before_node):
                self._stopped_subgraphs[node.name] = None

    def messages_of(self, node_id: str) -> NodeMessages:
        return self._nodes[node_id].messages

    def count_request(self, node_id: str, request: str) -> int:
        """Notes a node's request, and returns how many equal requests the node has made before."""
        with self._lock:
            requests = self._nodes[node_id].requests
            requests.append(request)
            return requests.count(request) - 1

    def add_started_child(self, node_id: str, request: TaskRequest) -> None:
        """Remembers a child task that a node has started, so that the child can be recorded with the node's
        writes.

        What a retry does depends on whether those writes were recorded. If they were, the retry skips the
        node and continues the child. Otherwise, the retry runs the whole node again.
        """
        with self._lock:
            self._started[request["key"]] = (self._nodes[node_id], request)

    # Rows

    def add_checkpoint(self, row: Row, owner: str) -> None:
        with self._lock:
            self._before_node.setdefault(row["ns"], JournalEntry()).rows.append(row)
            self._owners[row["ns"]] = owner

    def add_writes(self, row: Row, writes: Writes) -> None:
        channels = dict(writes)
        # If a node's outgoing edge has failed, a retry must run the node again. So drop the node's writes,
        # because they would make LangGraph treat the node as finished.
        if _ERROR in channels and _ERROR_SOURCE not in channels:
            return

        with self._lock:
            node = self._nodes.get(row["task"])
            if keys := [key for key, (starter, _) in self._started.items() if row["task"] in starter.lineage]:
                row = {**row, "started": [self._started.pop(key)[1] for key in keys]}
            self._mark_written(row["task"], is_finished=_INTERRUPT not in channels)
            if _INTERRUPT in channels:
                self._before_stop.rows.append(row)
                self._interrupts += [interrupt.id for interrupt in channels[_INTERRUPT]]
            elif node and node.name != START:
                self._finish_node(node, {**row, "counters": node.counters} if node.counters else row, writes)
            else:
                # These writes are the graph's input, or a node's cached writes.
                entry = self._before_node.setdefault(row["ns"], JournalEntry())
                entry.rows.append(row)
                owner = self._nodes.get(self._owners.get(row["ns"], ""))
                # LangGraph does not always report `START` to the callbacks, so recognise it by its path.
                if node or not row["path"] or row["path"].endswith(f", {START}"):
                    self._view.mark_known(channels)
                elif not (owner and owner.is_private):
                    entry.output.extend(self._view.writes_output(writes))

    def stop(self, result: str) -> None:
        with self._lock:
            self._end_streaming()
            entry = JournalEntry(self._release(lambda _: True))
            for waiting in (*self._before_node.values(), self._before_stop):
                entry.extend(waiting)
            subgraphs = list(self._stopped_subgraphs)
            entry.stop = {"result": result, "interrupts": self._interrupts, "subgraphs": subgraphs}
            self._end_with(entry)

    def fail(self, error: BaseException) -> None:
        with self._lock:
            self._end_streaming()
            self._end_with(JournalEntry(error=error))

    # Output

    def add_chunk(self, node: Node, call: Hashable, chunk: BaseMessage) -> None:
        with self._lock:
            if self._view.streams and (parts := content_parts(chunk, node.replies[call].phases)):
                if self._may_stream(node, call):
                    self._streaming = call
                self._add_output(node, call, Output(parts))

    def end_call(self, node: Node, call: Hashable, message: BaseMessage | None) -> None:
        """Ends a model call. `message` is None if the call failed."""
        with self._lock:
            reply = node.replies[call]
            if message is None:
                self._withdraw(node, [call])
            else:
                reply.id = message.id
                reply.text = str(message.text)
                self._add_output(node, call, self._view.reply_output(message, bool(reply.output.parts)))
            if self._streaming == call:
                self._end_streaming()

    def write(self, node_id: str, part: WorkerPart) -> None:
        """Adds a part that a node has written directly to the task."""
        with self._lock:
            # The node id is unknown if the write comes from outside LangGraph's context. Assume that the
            # newest node made the write.
            node = self._nodes.get(node_id) or next(reversed(self._nodes.values()))
            self._add_output(node, object(), Output([part]))

    # Steps

    def is_ready(self) -> bool:
        return bool(self._ready)

    def would_end_step_early(self) -> bool:
        with self._lock:
            return self.expects_rows and self._has_rows()

    def take(self) -> tuple[JournalEntry, Future[None] | None]:
        """Removes the ready entries that the next step should record, and returns them as one merged entry.

        An entry can end a step if it has rows or says that the graph has stopped. Anything after the last
        such entry is left for a later step.

        If the step has such an entry, a future is returned too. The caller must complete the future once the
        step has stored the rows.
        """
        with self._lock:
            ends = [number for number, entry in enumerate(self._ready, 1) if entry.ends_step]
            count = ends[-1] if ends else len(self._ready)
            taken = JournalEntry()
            for entry in self._ready[:count]:
                taken.extend(entry)
            del self._ready[:count]
            self.expects_rows = True
            return taken, self._stored if ends else None

    def _mark_written(self, id: str, is_finished: bool) -> None:
        """Marks a node's writes as received, by removing the node from `_unwritten`.

        While any node is in `_unwritten`, the task is not parked, because a replay would run that node again.

        There is one exception to the removal. The writes of an interrupted node (`is_finished` is false) are
        not recorded until the graph stops. Such a node stays in `_unwritten` if a replay of it would repeat a
        model or tool call (`has_effects`).
        """
        for node in list(self._unwritten.values()):
            if id in node.lineage and (is_finished or not node.has_effects):
                del self._unwritten[node.id]
        self._on_change()

    def _has_rows(self) -> bool:
        return any(entry.ends_step for entry in self._ready)

    def _add(self, entry: JournalEntry) -> None:
        if self._streaming is not None:
            self._deferred.append(entry)
            return
        if entry.ends_step and not self._has_rows():
            self._stored = Future()
            # Mark the future as running, which makes it impossible to cancel. Several nodes wait for it, and
            # cancelling one node must not affect the others.
            self._stored.set_running_or_notify_cancel()
        self._ready.append(entry)
        self._on_change()

    def _end_with(self, entry: JournalEntry) -> None:
        self.expects_rows = False
        self._add(entry)

    def _withdraw(self, node: Node, calls: list[Hashable]) -> None:
        for call in calls:
            output = node.replies.pop(call).output
            remaining_keys = (reply.output.keys for reply in node.replies.values())
            self._view.forget(set(output.keys).difference(*remaining_keys))
            was_buffered = self._buffered.pop(call, None) is not None
            if output.parts and not was_buffered:
                # Queue the withdrawal of the reply ahead of the deferred entries. If a step recorded those
                # entries first, it would make the reply permanent in the stream.
                self._ready.append(JournalEntry(withdrawn=[(node.name, output)]))
                self._on_change()
            if self._streaming == call:
                self._end_streaming()

    def _finish_node(self, node: Node, row: Row, writes: Writes) -> None:
        written = messages_in([value for channel, value in writes if channel == "messages"])
        answers = [message for _, message in written if isinstance(message, AIMessage)]
        is_held = self._view.holds_back(node.is_checked and node.has_called_model)
        if is_held and self._view.has_new_text(answers):
            # The graph's state has the answer, which is written once no node can replace it.
            self._withdraw(node, list(node.replies))
        elif node.is_agent_node:
            # A middleware may have asked the model again, or replaced its reply.
            newest = {reply.text: call for call, reply in node.replies.items()}
            returned_calls = {newest.get(str(answer.text)) for answer in answers}
            self._withdraw(node, [call for call in node.replies if call not in returned_calls])
        else:
            # The node may have edited a reply.
            texts = {answer.id: str(answer.text) for answer in answers if answer.id}
            replies = list(node.replies.items())
            self._withdraw(
                node, [call for call, reply in replies if texts.get(reply.id or "", reply.text) != reply.text]
            )

        node.replies.clear()
        entry = JournalEntry(self._release(lambda inner: node.id in inner.lineage))
        for ns in [ns for ns in self._before_node if self._owners.get(ns) == node.id]:
            entry.extend(self._before_node.pop(ns))

        entry.output.parts += self._inbox.pop_written(writes)
        if not node.is_private:
            entry.output.extend(self._view.writes_output(writes, is_held))
        entry.output.texts[node.id] = None
        entry.rows.append(row)
        self._add(entry)

    def _may_stream(self, node: Node, source: Hashable) -> bool:
        if source in node.replies and self._view.holds_back(node.is_checked):
            return False
        is_alone = self._streaming is None and self._running.keys() <= node.lineage
        has_buffered = any(writer is node for writer, _ in self._buffered.values())
        return is_alone and not has_buffered and node.id not in self._earlier_texts

    def _add_output(self, node: Node, source: Hashable, output: Output) -> None:
        if self._streaming == source or self._may_stream(node, source):
            output.texts[node.id] = text_of(output.parts)
            self._ready.append(JournalEntry(output))
            self._on_change()
        else:
            self._buffered.setdefault(source, (node, Output()))[1].extend(output)
        if source in node.replies:
            node.replies[source].output.extend(output)

    def _end_streaming(self) -> None:
        self._streaming = None
        deferred = self._deferred
        self._deferred = []
        for entry in deferred:
            self._add(entry)

    def _release(self, should_release: Callable[[Node], bool]) -> Output:
        """Removes and returns the buffered output of the matching nodes, grouped by node."""
        by_node: dict[str, Output] = {}
        for source in [source for source, (node, _) in self._buffered.items() if should_release(node)]:
            node, output = self._buffered.pop(source)
            by_node.setdefault(node.id, Output()).extend(output)
        released = Output()
        for id, output in by_node.items():
            output.parts = _without_repeated(output.parts, self._earlier_texts.get(id, ""))
            output.texts[id] = text_of(output.parts)
            released.extend(output)
        return released


def _without_repeated(parts: list[WorkerPart], earlier_text: str) -> list[WorkerPart]:
    """Drops text that the node has already written.

    A node can repeat its text because it runs again from its start after an `interrupt()`.
    """
    if not earlier_text or not text_of(parts).startswith(earlier_text):
        return parts

    chars_to_drop = len(earlier_text)
    rest = []
    for part in parts:
        text = text_of([part])
        if not chars_to_drop:
            rest.append(part)
        elif part["type"] == "text" and len(text) > chars_to_drop:
            rest.append({**part, "text": text[chars_to_drop:]})
        chars_to_drop = max(0, chars_to_drop - len(text))
    return rest
