"""Counts a graph's model calls, and blocks its nodes while a spending limit is used up or the worker is
shutting down.

A node is blocked before it begins. Once nothing else is running and all progress is recorded, the task is
*parked*: it leaves the worker. A later replay then begins with the blocked node.
"""

import asyncio
import time
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from langchain_core.messages.ai import UsageMetadata, add_usage
from langchain_core.outputs import ChatGeneration, LLMResult

from .._attempt.attempt import Attempt
from .._frameworks.adapter_warnings import graph_over_budget
from .._frameworks.model_usage import (
    ModelMeter,
    ModelUsage,
    normalized_usage,
    openai_usage,
    warn_of_interruption,
    warn_of_missing_usage,
)
from .._operations.handover import block_if_draining
from .._operations.meters import has_budget_capacity, wait_for_budget
from .._shared import warnings
from .._shared.notifier import Notifier
from ._journal import Journal, Node
from ._replies import ReplyCheck, is_from_cache

# How often a graph that cannot be parked yet checks whether its blocked nodes may begin.
_CHECK_SECONDS = 1


@dataclass
class ModelRequest:
    """A model call that is in progress."""

    meter: ModelMeter
    model: str | None
    is_acquired: bool = False
    has_chunks: bool = False
    # The usage that the streamed chunks have reported. It is kept here because LangChain reports no usage for
    # a stream that breaks off.
    streamed: UsageMetadata | None = None
    check: ReplyCheck = field(default_factory=ReplyCheck)

    async def acquire(self) -> None:
        await self.meter.acquire_mid_step()
        self.is_acquired = True

    def add_chunk(self, chunk: Any) -> None:
        self.has_chunks = True
        if reported := getattr(chunk, "usage_metadata", None):
            # Some servers repeat the running totals in each chunk, which LangChain would add up.
            is_total = self.streamed and reported["input_tokens"] == self.streamed["input_tokens"] > 0
            self.streamed = reported if is_total else add_usage(self.streamed, reported)

    async def report(self, result: LLMResult | None) -> None:
        """Reports the call's usage. `result` is None if the call failed."""
        if not result and self.has_chunks:
            warn_of_interruption(self.meter, self.model)
        usage = self._usage_in(result) if result else _usage_of(self.streamed)
        await self.meter.report(self.model, usage, requests=int(not self.is_acquired))

    def _usage_in(self, result: LLMResult) -> ModelUsage | None:
        first = next((choice for choices in result.generations for choice in choices), None)
        reply = first.message if isinstance(first, ChatGeneration) else None
        if reply and is_from_cache(reply):
            return None
        usage = _usage_of(self.streamed or getattr(reply, "usage_metadata", None))
        usage = usage or openai_usage((result.llm_output or {}).get("token_usage"))
        if not usage:
            warn_of_missing_usage(self.meter, self.model)
        return usage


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
                for name in journal.calling_nodes_of(self._blocked_nodes):
                    attempt.warn(warnings.step_restarted(name, stops=False))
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
        """Lets the blocked nodes begin if the budget allows, or if the graph is stuck.

        The graph is stuck if nothing else is running, but parking the task would lose work. A stuck graph
        continues even without budget, until the task can be parked safely.
        """
        is_draining = self._attempt.stop.is_draining
        may_continue = not is_draining and await has_budget_capacity(self._attempt)
        is_idle = journal.is_idle_except(self._blocked_nodes) and not journal.can_resume_at(
            self._blocked_nodes
        )
        if may_continue:
            self._release()
        elif is_idle and self._was_idle:
            if not is_draining:
                self._attempt.warn(graph_over_budget())
            self._release()
        else:
            self._next_check_at = time.monotonic() + _CHECK_SECONDS
            self._was_idle = is_idle

    def _release(self) -> None:
        self._blocked_nodes.clear()
        self._next_check_at = 0
        self._was_idle = False
        self._released.notify()
