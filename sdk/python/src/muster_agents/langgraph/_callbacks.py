"""Follows a graph's nodes and model calls through LangChain's callbacks.

`Callbacks` passes their output to the `Journal`, which queues the output until a step records it. `Callbacks`
also decides which model calls are *private*, such as a middleware's own requests. Their output is not written
to the task's stream.

A second handler, the *gate*, delays a node or model call until it may begin. For example, a model call waits
until the rate limits allow it.
"""

import asyncio
import concurrent.futures
import functools
import re
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, LLMResult
from langgraph.constants import START, TAG_NOSTREAM
from langgraph.errors import GraphBubbleUp, GraphInterrupt
from langgraph.pregel import Pregel

from .._frameworks.blocked_loop import block_beside_loop
from .._frameworks.model_usage import ModelMeter, current_meter
from .._frameworks.response_parts import TRUNCATION_REASONS
from .._shared.threads import result_of
from ._agent_requests import take_agent_request
from ._context import NodeContexts
from ._gate import Gate, Wait
from ._guardrails import may_replace_answer_of
from ._journal import Journal, Node
from ._limits import counters_in
from ._memory import Graph
from ._replies import ModelFailures, finish_reason_of
from ._sent_messages import SentMessages
from ._usage import GraphUsage, ModelRequest, ask_for_streamed_usage
from ._view import View

# Matches the names of the nodes that run an agent's middleware.
_MIDDLEWARE_NODE = re.compile(r"\.(before|after)_(agent|model)$|^(pre|post)_model_hook$")
# Matches the tag that LangGraph gives to an edge. LangGraph runs a node and its outgoing edges as one
# sequence. The node is tagged `seq:step:1`, so any other number means an edge.
_EDGE_TAG = re.compile(r"seq:step:(?!1$)")
# A thread waits only this long for the event loop to respond, because the loop may be blocked waiting for that thread.
_THREAD_WAIT_SECONDS = 2


@dataclass(frozen=True)
class _TrackedRun:
    """A run in LangChain's sense: a node, or a chain, tool or model call inside a node."""

    node: Node | None = None
    is_node: bool = False
    is_private: bool = False
    # How many requests the node had made when this run began.
    earlier_request_count: int = 0

    def forget_requests(self) -> None:
        """Call this when the run has failed. If it is retried, its requests then get the same keys again."""
        if self.node:
            del self.node.requests[self.earlier_request_count :]


def node_id_in(metadata: Mapping[str, Any] | None) -> str:
    return str((metadata or {}).get("langgraph_checkpoint_ns", "")).rpartition(":")[2]


def _hides_children(parent: _TrackedRun) -> bool:
    """Returns whether a run that begins inside `parent` is private, which means that its output is not
    streamed.

    In a node of `create_agent`, the agent's own model request is public, and a middleware's request is
    private.
    """
    if parent.is_private or not (parent.is_node and parent.node and parent.node.is_agent_node):
        return parent.is_private
    return not take_agent_request()


class Callbacks(BaseCallbackHandler):
    """Receives LangChain's events. Each method runs in the thread in which its event happens."""

    run_inline = True
    raise_error = True

    def __init__(
        self,
        graph: Graph,
        journal: Journal,
        view: View,
        usage: GraphUsage,
        contexts: NodeContexts,
        sent: SentMessages,
    ) -> None:
        self._graph = graph
        self._contexts = contexts
        self._sent = sent
        self._journal = journal
        self._view = view
        self._usage = usage
        self._meter = current_meter.get()
        self._requests: dict[UUID, ModelRequest] = {}
        self._runs: dict[UUID | None, _TrackedRun] = {}
        # For each node's id, the meter and the finish reason of a reply that was cut off.
        self._truncations: dict[str, tuple[ModelMeter, str]] = {}
        self._loop_thread = threading.get_ident()
        self.gate = Gate()
        self.is_closed = False
        self.failures = ModelFailures()

    def on_chain_start(
        self,
        serialized: Any,
        inputs: Any,
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        tags: list[str] | None = None,
        metadata: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        parent = self._runs.get(parent_run_id)
        id = node_id_in(metadata)
        # LangChain calls this method for a node, and also for each chain inside a node. A chain inside a node
        # carries the id of an enclosing node, so any other id means that a new node is starting.
        if parent and metadata and id and not (parent.node and id in parent.node.lineage):
            self._start_node(run_id, parent, metadata, inputs)
        else:
            is_edge = bool(parent and parent.is_node and any(map(_EDGE_TAG.match, tags or ())))
            self._start(run_id, parent_run_id, tags, is_edge)

    def on_chain_end(self, outputs: Any, *, run_id: UUID, **kwargs: Any) -> None:
        run = self._runs.pop(run_id, _TrackedRun())
        if run.node and run.is_node:
            # The check comes before the node's writes are recorded, so that a retry runs the node again.
            if truncation := self._truncations.pop(run.node.id, None):
                meter, reason = truncation
                meter.check_finish_reason(reason)
            run.node.counters = counters_in(outputs)
            self._contexts.end(run.node.id, has_failed=False)
            self._journal.end_node(run.node, has_failed=False)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        run = self._runs.pop(run_id, _TrackedRun())
        run.forget_requests()
        if run.node and run.is_node:
            if isinstance(error, GraphInterrupt) and not any(error.args):
                self._journal.stop_subgraph(run.node)
            if isinstance(error, GraphInterrupt):
                self._sent.keep_places(run.node.messages)
            has_failed = not isinstance(error, GraphBubbleUp)
            self._truncations.pop(run.node.id, None)
            self._contexts.end(run.node.id, has_failed)
            self._journal.end_node(run.node, has_failed)

    def on_tool_start(
        self, *args: Any, run_id: UUID, parent_run_id: UUID | None = None, **kwargs: Any
    ) -> None:
        self._start(run_id, parent_run_id, None, is_private=True)
        if node := self._runs[run_id].node:
            node.has_effects |= node.has_called_tool
            node.has_called_tool = True

    on_retriever_start = on_tool_start

    def on_tool_end(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        if node := self._runs.pop(run_id, _TrackedRun()).node:
            node.has_effects = True

    def on_tool_error(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        run = self._runs.pop(run_id, _TrackedRun())
        run.forget_requests()
        if run.node:
            run.node.has_effects = True

    on_retriever_end = on_tool_end
    on_retriever_error = on_tool_error

    def on_chat_model_start(
        self,
        serialized: Any,
        messages: Any,
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        tags: list[str] | None = None,
        **kwargs: Any,
    ) -> None:
        is_structured = "ls_structured_output_format" in kwargs.get("options", {})
        self._start(run_id, parent_run_id, tags, is_structured)
        self._start_request(run_id, messages, kwargs.get("metadata"))

    def on_llm_start(
        self, serialized: Any, prompts: Any, *, run_id: UUID, parent_run_id: UUID | None = None, **kwargs: Any
    ) -> None:
        # `CompletionGate` reports the call too.
        if run_id in self._runs:
            return
        self._start(run_id, parent_run_id, None, is_private=True)
        self._start_request(run_id, prompts, kwargs.get("metadata"))

    def on_llm_new_token(self, *args: Any, run_id: UUID, chunk: Any = None, **kwargs: Any) -> None:
        run = self._runs.get(run_id, _TrackedRun())
        if (request := self._requests.get(run_id)) and isinstance(chunk, ChatGenerationChunk):
            request.add_chunk(chunk.message)
            request.check.add_chunk(chunk.message)
        if run.node and not run.is_private and isinstance(chunk, ChatGenerationChunk):
            self._journal.add_chunk(run.node, run_id, chunk.message)

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **kwargs: Any) -> None:
        first = next((choice for choices in response.generations for choice in choices), None)
        reply = first.message if isinstance(first, ChatGeneration) else None
        if (request := self._requests.get(run_id)) and isinstance(reply, AIMessage):
            self.failures.last_reason = finish_reason_of(reply)
            try:
                request.check.finish(reply)
            except Exception as error:
                self.on_llm_error(error, run_id=run_id)
                raise
            if node := self._runs[run_id].node:
                self._note_finish_reason(node, request.meter, reply)
        self._end_request(run_id, response)
        self._end_call(run_id, reply)

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if isinstance(error, Exception):
            self.failures.errors.append(error)
        self._end_request(run_id, None)
        self._end_call(run_id, None)

    def _note_finish_reason(self, node: Node, meter: ModelMeter, reply: AIMessage) -> None:
        reason = finish_reason_of(reply)
        if reason and reason in TRUNCATION_REASONS and not reply.tool_calls:
            self._truncations[node.id] = (meter, reason)
        elif node.is_agent_node:
            # A middleware may have asked the model again.
            self._truncations.pop(node.id, None)

    def _start(self, id: UUID, parent_id: UUID | None, tags: list[str] | None, is_private: bool) -> None:
        parent = self._runs.get(parent_id, _TrackedRun())
        is_private |= _hides_children(parent) or TAG_NOSTREAM in (tags or ())
        request_count = len(parent.node.requests) if parent.node else 0
        self._runs[id] = _TrackedRun(parent.node, is_private=is_private, earlier_request_count=request_count)

    def _start_node(self, run_id: UUID, parent: _TrackedRun, metadata: Mapping[str, Any], state: Any) -> None:
        id = node_id_in(metadata)
        name = metadata["langgraph_node"]
        ns = metadata["langgraph_checkpoint_ns"].rpartition("|")[0]
        outer = parent.node.lineage if parent.node else frozenset()
        node = Node(id, name, ns, outer | {id}, _hides_children(parent))
        node.is_agent_node = metadata.get("ls_integration") == "langchain_create_agent"
        self._place(node, parent.node, metadata)
        self._runs[run_id] = _TrackedRun(node, True, node.is_private or bool(_MIDDLEWARE_NODE.search(name)))
        if not node.is_private:
            # A node may return messages from its own input. Mark them as known, so that they are not streamed
            # as new output.
            self._view.mark_known(state)

        stored = self._journal.start_node(node)
        if name != START:
            self._contexts.begin(id, name, parent.node.id if parent.node else None)
            admit = functools.partial(self._admit, node, stored)
            if threading.get_ident() == self._loop_thread:
                self.gate.nodes[run_id] = admit
            else:
                self._wait_in_thread(admit)
        self._raise_if_closed()

    def _place(self, node: Node, parent: Node | None, metadata: Mapping[str, Any]) -> None:
        """Finds out what the node's position in its graph implies."""
        graph = parent.subgraph if parent else self._graph
        definition = graph.nodes.get(node.name) if graph else None
        if definition and isinstance(definition.bound, Pregel):
            node.subgraph = definition.bound
        node.is_checked = bool(parent and parent.is_checked) or bool(
            graph and may_replace_answer_of(graph, node.name)
        )

        if parent:
            # Code that calls a `@task` is meant to run again. Only a task's path contains its caller's path.
            is_task = any(isinstance(part, tuple | list) for part in metadata.get("langgraph_path", ()))
            is_started_by_code = not parent.subgraph and not is_task
            node.is_called_by_code = parent.is_called_by_code or is_started_by_code

    async def _admit(self, node: Node, stored: concurrent.futures.Future[None] | None) -> None:
        try:
            if stored and not stored.done():
                await asyncio.wrap_future(stored)
            await self._usage.admit(node)
        except asyncio.CancelledError:
            # The node was cancelled before it began. LangChain does not report the end of such a node, so end
            # it here.
            self._contexts.end(node.id, has_failed=True)
            self._journal.end_node(node, has_failed=True)
            raise

    def _start_request(self, run_id: UUID, prompt: Any, metadata: Mapping[str, Any] | None) -> None:
        if node := self._runs[run_id].node:
            node.has_effects = True
            node.has_called_model = True
        # A node may have imported its model's class just now.
        ask_for_streamed_usage()
        request = ModelRequest(current_meter.get(self._meter), (metadata or {}).get("ls_model_name"), prompt)
        self._requests[run_id] = request
        if threading.get_ident() == self._loop_thread:
            self.gate.requests[run_id] = request
        elif not self._wait_in_thread(request.acquire):
            block_beside_loop(request.meter.attempt, request.acquire)
            self._raise_if_closed()

    def _end_request(self, run_id: UUID, result: LLMResult | None) -> None:
        self.gate.requests.pop(run_id, None)
        if request := self._requests.pop(run_id, None):
            self._usage.report(request, result)

    def _wait_in_thread(self, wait: Wait) -> bool:
        """Blocks until the worker's event loop has run `wait`. Returns False instead if that loop is blocked."""
        if not self._is_loop_running():
            return False

        waiting = asyncio.run_coroutine_threadsafe(wait(), self.gate.loop)
        while not concurrent.futures.wait([waiting], _THREAD_WAIT_SECONDS).done and not waiting.done():
            if self.is_closed or not self._is_loop_running():
                waiting.cancel()
                self._raise_if_closed()
                return False
        result_of(waiting)
        return True

    def _is_loop_running(self) -> bool:
        self._raise_if_closed()
        has_responded = threading.Event()
        self.gate.loop.call_soon_threadsafe(has_responded.set)
        return has_responded.wait(_THREAD_WAIT_SECONDS)

    def _raise_if_closed(self) -> None:
        if self.is_closed:
            # This exception is the only way to stop a subgraph that runs in a thread.
            raise concurrent.futures.CancelledError

    def _end_call(self, run_id: UUID, reply: BaseMessage | None) -> None:
        run = self._runs.pop(run_id, _TrackedRun())
        if run.node and not run.is_private:
            self._journal.end_call(run.node, run_id, reply)
