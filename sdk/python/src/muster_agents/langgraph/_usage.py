"""Counts a graph's model calls, and blocks its nodes while a spending limit is used up or the worker is
shutting down.

A node is blocked before it begins. Once nothing else is running and all progress is recorded, the task is
*parked*: it leaves the worker. A later replay then begins with the blocked node. If that replay would
repeat the work of a running node, the task waits on its worker instead.
"""

import asyncio
import functools
import sys
import time
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from langchain_core.messages.ai import UsageMetadata, add_usage
from langchain_core.outputs import ChatGeneration, LLMResult

from .._attempt.attempt import Attempt
from .._frameworks.blocked_loop import block_beside_loop, run_beside_loop
from .._frameworks.model_usage import (
    ModelMeter,
    ModelUsage,
    current_meter,
    estimated_usage,
    normalized_usage,
    openai_usage,
)
from .._operations.handover import block_if_draining
from .._operations.meters import has_budget_capacity, wait_for_budget, waiting_on_worker
from .._shared.errors import library_fatal
from .._shared.notifier import Notifier
from ._journal import Journal, Node
from ._replies import ReplyCheck, is_from_cache

# How often a graph that cannot be parked yet checks whether its blocked nodes may begin.
_CHECK_SECONDS = 1
# How long a blocking call may wait for capacity. This is more than the wait at a limit per minute.
_BLOCKING_SECONDS_MAX = 90


@dataclass
class ModelRequest:
    """A model call that is in progress."""

    meter: ModelMeter
    model: str | None
    prompt: Any
    is_acquired: bool = False
    # Whether the call blocks the worker's event loop, as `invoke` does in an async node.
    is_blocking: bool = False
    chunks: list[Any] = field(default_factory=list)
    # The usage that the streamed chunks have reported. It is kept here because LangChain reports no usage for
    # a stream that breaks off.
    streamed: UsageMetadata | None = None
    check: ReplyCheck = field(default_factory=ReplyCheck)

    async def acquire(self) -> None:
        """Call this in the worker's event loop, or beside it with blocked_loop.py."""
        await self.meter.acquire_in_current_loop()
        self.is_acquired = True

    async def acquire_while_blocking(self) -> None:
        """Waits for capacity while the worker's event loop is blocked, and with it all of the worker's tasks."""
        attempt = self.meter.attempt
        self.is_blocking = True
        try:
            await run_beside_loop(attempt, lambda: asyncio.wait_for(self.acquire(), _BLOCKING_SECONDS_MAX))
        except TimeoutError:
            message = (
                "a model call in an `async` node has to wait for a rate limit or a budget, but it blocks the "
                "worker. Await `ainvoke` instead of calling `invoke`, or define the node with a plain `def`"
            )
            attempt.fail_with(library_fatal(message))
        except Exception as error:
            attempt.fail_with(error)
        # LangChain would only log an `Exception` here, and then send the request.
        attempt.raise_if_ended()

    def add_chunk(self, chunk: Any) -> None:
        self.chunks.append(getattr(chunk, "tool_call_chunks", None) or chunk.content)
        if reported := getattr(chunk, "usage_metadata", None):
            # Some servers repeat the running totals in each chunk, which LangChain would add up.
            is_total = self.streamed and reported["input_tokens"] == self.streamed["input_tokens"] > 0
            self.streamed = reported if is_total else add_usage(self.streamed, reported)

    async def report(self, result: LLMResult | None) -> None:
        """Reports the call's usage. `result` is None if the call failed."""
        usage = self._usage_in(result) if result else _usage_of(self.streamed)
        if not result and self.chunks:
            usage = estimated_usage(usage, self.prompt, self.chunks)
        await self.meter.report(self.model, usage, requests=int(not self.is_acquired))

    def _usage_in(self, result: LLMResult) -> ModelUsage | None:
        first = next((choice for choices in result.generations for choice in choices), None)
        reply = first.message if isinstance(first, ChatGeneration) else None
        if reply and is_from_cache(reply):
            return None
        usage = _usage_of(self.streamed or getattr(reply, "usage_metadata", None))
        usage = usage or openai_usage((result.llm_output or {}).get("token_usage"))
        if not usage:
            self.meter.note_missing_usage(self.model)
        return usage


def ask_for_streamed_usage() -> None:
    """LangChain asks only OpenAI's own servers for the usage of a stream. Inside `run`, this makes it ask them all.

    The method is replaced for the whole process, because a callback cannot change a request.
    """
    model_class = getattr(sys.modules.get("langchain_openai.chat_models.base"), "BaseChatOpenAI", None)
    original = getattr(model_class, "_should_stream_usage", None)
    if not model_class or not original or hasattr(original, "__wrapped__"):
        return

    @functools.wraps(original)
    def should_stream_usage(model: Any, stream_usage: bool | None = None, **options: Any) -> Any:
        has_options = "stream_options" in options or "stream_options" in model.model_kwargs
        is_chosen = has_options or stream_usage is not None or model.stream_usage is not None
        if not is_chosen and current_meter.get(None) is not None:
            return True
        return original(model, stream_usage, **options)

    model_class._should_stream_usage = should_stream_usage


def _usage_of(reported: Any) -> ModelUsage | None:
    def detail(side: str, *suffixes: str) -> int:
        # With OpenAI's service tiers, the names have a prefix, as in `priority_cache_read`.
        details = reported.get(f"{side}_token_details") or {}
        return sum(count or 0 for name, count in details.items() if name.endswith(suffixes))

    if not reported:
        return None
    return normalized_usage(
        reported.get("input_tokens"),
        reported.get("output_tokens"),
        total=reported.get("total_tokens"),
        cached=detail("input", "cache_read"),
        cache_write=detail("input", "cache_creation")
        or detail("input", "_5m_input_tokens", "_1h_input_tokens"),
        reasoning=detail("output", "reasoning"),
    )


class GraphUsage:
    """Reports usage and decides when nodes may begin. `changed` is notified of each change in the graph's journal."""

    def __init__(self, attempt: Attempt, changed: Notifier) -> None:
        self._attempt = attempt
        self._changed = changed
        self._reports: set[Future[None]] = set()
        self._report_error: Exception | None = None
        self._blocked_nodes: set[str] = set()
        self._released = Notifier()
        self._next_check_at = 0.0
        # Whether the previous check found the graph stuck: only blocked nodes were left, but the task could
        # not be parked without losing work.
        self._was_idle = False

    def report(self, request: ModelRequest, result: LLMResult | None) -> None:
        """Starts to report a call's usage without waiting. Any thread may call this."""
        if request.is_blocking:
            # The node may make its next call before the event loop runs again.
            block_beside_loop(self._attempt, lambda: self._report(request, result))
            return

        reporting = asyncio.run_coroutine_threadsafe(self._report(request, result), self._attempt.loop)
        self._reports.add(reporting)
        reporting.add_done_callback(self._reports.discard)

    async def await_reports(self) -> None:
        """Waits for the reports that have been started."""
        if reports := list(self._reports):
            await asyncio.wait([asyncio.wrap_future(report) for report in reports])

    def raise_if_report_failed(self) -> None:
        if self._report_error:
            raise self._report_error

    async def admit(self, node: Node) -> None:
        """Waits until the node may begin."""
        await self.await_reports()
        attempt = self._attempt
        has_budget = not attempt.is_budget_spent and (
            not attempt.checks_budget or await has_budget_capacity(attempt)
        )
        if has_budget and not attempt.stop.is_draining:
            return

        self._blocked_nodes.add(node.id)
        self._changed.notify()
        try:
            await self._released.wait()
        except asyncio.CancelledError:
            self._blocked_nodes.discard(node.id)
            raise

    async def until_ready(self, journal: Journal) -> None:
        """Waits inside a step for the journal's next entry.

        Meanwhile, lets the blocked nodes begin when the budget allows.
        """
        attempt = self._attempt
        while not journal.is_ready():
            if not self._blocked_nodes:
                await self._changed.wait()
            elif journal.can_resume_at(self._blocked_nodes):
                await block_if_draining(attempt, attempt.scope())
                await wait_for_budget(attempt, attempt.scope())
                self._release()
            elif (seconds_left := self._next_check_at - time.monotonic()) > 0:
                await self._changed.wait(seconds_left)
            else:
                await self._check_blocked_nodes(journal)

    async def _report(self, request: ModelRequest, result: LLMResult | None) -> None:
        try:
            await request.report(result)
        except Exception as error:
            self._report_error = error

    async def _check_blocked_nodes(self, journal: Journal) -> None:
        """Lets the blocked nodes begin if the budget allows.

        A worker that is shutting down does so only if the graph is stuck: nothing else is running, but parking the
        task would lose work. The graph then continues until the task can be parked safely.
        """
        blocked = self._blocked_nodes
        has_budget = await has_budget_capacity(self._attempt)
        is_idle = journal.is_idle_except(blocked) and not journal.can_resume_at(blocked)
        if has_budget and (not self._attempt.stop.is_draining or (is_idle and self._was_idle)):
            self._release()
        else:
            if is_idle:
                waiting_on_worker.add(self._attempt)
            self._next_check_at = time.monotonic() + _CHECK_SECONDS
            self._was_idle = is_idle

    def _release(self) -> None:
        self._blocked_nodes.clear()
        self._next_check_at = 0
        self._was_idle = False
        self._released.notify()
