"""Follows a graph's nodes and model calls through LangChain's callbacks, and decides which calls are private."""

import asyncio
import concurrent.futures
import re
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import BaseMessage
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, LLMResult
from langgraph.constants import TAG_NOSTREAM
from langgraph.errors import GraphBubbleUp, GraphInterrupt

from ._langgraph_journal import Journal, Node
from ._langgraph_limits import counters_in
from ._langgraph_view import View

# The nodes of an agent's middleware.
_HOOK = re.compile(r"\.(before|after)_(agent|model)$")
# LangGraph runs a node and then its edges as one sequence.
_EDGE_TAG = re.compile(r"seq:step:(?!1$)")
# A thread cannot know whether the event loop, which stores the steps, is blocked by waiting for that very thread.
_THREAD_WAIT_SECONDS = 2


@dataclass(frozen=True)
class _Run:
    """What LangChain calls a run: a node, or a chain, tool or model call inside it."""

    node: Node | None = None
    is_node: bool = False
    is_private: bool = False


def node_id_in(metadata: Mapping[str, Any] | None) -> str:
    return str((metadata or {}).get("langgraph_checkpoint_ns", "")).rpartition(":")[2]


class Callbacks(BaseCallbackHandler):
    """It is called in the thread of whatever it is told about."""

    run_inline = True
    raise_error = True

    def __init__(self, journal: Journal, view: View) -> None:
        self._journal = journal
        self._view = view
        self._runs: dict[UUID | None, _Run] = {}
        self._loop_thread = threading.get_ident()
        self.gate = _Gate()
        self.is_closed = False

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
        parent, id = self._runs.get(parent_run_id), node_id_in(metadata)
        if parent and metadata and id and not (parent.node and id in parent.node.lineage):
            self._start_node(run_id, parent, metadata, inputs)
        else:
            is_edge = bool(parent and parent.is_node and any(map(_EDGE_TAG.match, tags or ())))
            self._start(run_id, parent_run_id, tags, is_edge)

    def on_chain_end(self, outputs: Any, *, run_id: UUID, **kwargs: Any) -> None:
        run = self._runs.pop(run_id, _Run())
        if run.node and run.is_node:
            run.node.counters = counters_in(outputs)
            self._journal.end_node(run.node, has_failed=False)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        run = self._runs.pop(run_id, _Run())
        if run.node and run.is_node:
            if isinstance(error, GraphInterrupt) and not any(error.args):
                self._journal.stop_subgraph(run.node)
            self._journal.end_node(run.node, has_failed=not isinstance(error, GraphBubbleUp))

    def on_tool_start(
        self, *args: Any, run_id: UUID, parent_run_id: UUID | None = None, **kwargs: Any
    ) -> None:
        self._start(run_id, parent_run_id, None, is_private=True)

    on_retriever_start = on_tool_start

    def on_tool_end(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        self._runs.pop(run_id, None)

    on_tool_error = on_retriever_end = on_retriever_error = on_tool_end

    def on_chat_model_start(
        self,
        *args: Any,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        tags: list[str] | None = None,
        **kwargs: Any,
    ) -> None:
        is_structured = "ls_structured_output_format" in kwargs.get("options", {})
        self._start(run_id, parent_run_id, tags, is_structured)

    def on_llm_new_token(self, *args: Any, run_id: UUID, chunk: Any = None, **kwargs: Any) -> None:
        run = self._runs.get(run_id, _Run())
        if run.node and not run.is_private and isinstance(chunk, ChatGenerationChunk):
            self._journal.add_chunk(run.node, run_id, chunk.message)

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **kwargs: Any) -> None:
        first = next((it for choices in response.generations for it in choices), None)
        self._end_call(run_id, first.message if isinstance(first, ChatGeneration) else None)

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        self._end_call(run_id, None)

    def _start(self, id: UUID, parent_id: UUID | None, tags: list[str] | None, is_private: bool) -> None:
        parent = self._runs.get(parent_id, _Run())
        is_private |= parent.is_private or TAG_NOSTREAM in (tags or ())
        self._runs[id] = _Run(parent.node, is_private=is_private)

    def _start_node(self, run_id: UUID, parent: _Run, metadata: Mapping[str, Any], state: Any) -> None:
        id, name = node_id_in(metadata), metadata["langgraph_node"]
        ns = metadata["langgraph_checkpoint_ns"].rpartition("|")[0]
        outer = parent.node.lineage if parent.node else frozenset()
        node = Node(id, name, ns, outer | {id}, parent.is_private)
        self._runs[run_id] = _Run(node, True, parent.is_private or bool(_HOOK.search(name)))
        if not node.is_private:
            self._view.note_state(state)
        if stored := self._journal.start_node(node):
            if threading.get_ident() == self._loop_thread:
                self.gate.waits[run_id] = stored
            else:
                concurrent.futures.wait([stored], _THREAD_WAIT_SECONDS)
        if self.is_closed:
            # Nothing else stops a subgraph that runs in a thread.
            raise concurrent.futures.CancelledError

    def _end_call(self, run_id: UUID, reply: BaseMessage | None) -> None:
        run = self._runs.pop(run_id, _Run())
        if run.node and not run.is_private:
            self._journal.end_call(run.node, run_id, reply)


class _Gate(BaseCallbackHandler):
    """Lets a node in the event loop wait. LangChain calls it after `Callbacks`, which runs inline."""

    def __init__(self) -> None:
        self.waits: dict[UUID, concurrent.futures.Future[None]] = {}
        self._loop = asyncio.get_running_loop()

    ignore_llm = ignore_chat_model = ignore_agent = ignore_retriever = True

    async def on_chain_start(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        stored = self.waits.pop(run_id, None)
        # For code that blocks the event loop, LangChain runs this in another loop.
        if stored and not stored.done() and asyncio.get_running_loop() is self._loop:
            await asyncio.wrap_future(stored)
