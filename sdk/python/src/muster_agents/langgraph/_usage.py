"""Counts a graph's model calls, and blocks its nodes while a budget is spent or the worker is shutting down.

A blocked node has not begun. Once nothing else is running and everything is recorded, the graph's step parks
the task, and the replay begins with that node.
"""

import asyncio
import time
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from langchain_core.messages.ai import UsageMetadata, add_usage
from langchain_core.outputs import ChatGeneration, LLMResult

from .._attempt.attempt import Attempt
from .._frameworks.model_usage import (
    ModelMeter,
    ModelUsage,
    openai_usage,
    stated_usage,
    warn_of_unstated_usage,
)
from .._operations.handover import hold_if_draining
from .._operations.meters import has_room, wait_for_budget
from .._shared.notifier import Notifier
from ._journal import Journal, Node
from ._replies import ReplyCheck, is_from_cache

# How often a graph that cannot be parked yet checks whether its blocked nodes may begin.
_ASK_SECONDS = 1


@dataclass
class Request:
    """A model call that is in progress."""

    meter: ModelMeter
    model: str | None
    is_acquired: bool = False
    # The usage from the streamed chunks, because LangChain reports none for a stream that breaks off.
    streamed: UsageMetadata | None = None
    check: ReplyCheck = field(default_factory=ReplyCheck)

    async def acquire(self) -> None:
        await self.meter.acquire_in_place()
        self.is_acquired = True

    def add_chunk(self, chunk: Any) -> None:
        if stated := getattr(chunk, "usage_metadata", None):
            # Some servers repeat the running totals in each chunk, which LangChain would add up.
            is_total = self.streamed and stated["input_tokens"] == self.streamed["input_tokens"] > 0
            self.streamed = stated if is_total else add_usage(self.streamed, stated)

    async def report(self, result: LLMResult | None) -> None:
        """Reports the call's usage. `result` is None if the call failed."""
        usage = self._usage_in(result) if result else _usage_of(self.streamed)
        await self.meter.report(self.model, usage, requests=int(not self.is_acquired))

    def _usage_in(self, result: LLMResult) -> ModelUsage | None:
        first = next((it for choices in result.generations for it in choices), None)
        reply = first.message if isinstance(first, ChatGeneration) else None
        if reply and is_from_cache(reply):
            return None
        usage = _usage_of(self.streamed or getattr(reply, "usage_metadata", None))
        usage = usage or openai_usage((result.llm_output or {}).get("token_usage"))
        if not usage:
            warn_of_unstated_usage(self.model)
        return usage


def _usage_of(stated: Any) -> ModelUsage | None:
    def detail(side: str, *suffixes: str) -> int:
        # With OpenAI's service tiers, the names have a prefix, as in `priority_cache_read`.
        details = stated.get(f"{side}_token_details") or {}
        return sum(count or 0 for name, count in details.items() if name.endswith(suffixes))

    if not stated:
        return None
    return stated_usage(
        stated.get("input_tokens"),
        stated.get("output_tokens"),
        total=stated.get("total_tokens"),
        cached=detail("input", "cache_read"),
        cache_write=detail("input", "cache_creation")
        or detail("input", "_5m_input_tokens", "_1h_input_tokens"),
        reasoning=detail("output", "reasoning"),
    )


class Usage:
    """Reports usage and decides when nodes may begin. `changed` is notified of each change in the graph's
    journal.
    """

    def __init__(self, attempt: Attempt, changed: Notifier) -> None:
        self._attempt = attempt
        self._changed = changed
        self._reports: set[Future[None]] = set()
        self._refusal: Exception | None = None
        self._held: set[str] = set()
        self._released = Notifier()
        self._next_ask = 0.0
        # Whether only blocked nodes were running at the last check.
        self._was_idle = False

    def report(self, request: Request, result: LLMResult | None) -> None:
        """Starts to report a call's usage without waiting. Any thread may call this."""
        reporting = asyncio.run_coroutine_threadsafe(self._report(request, result), self._attempt.loop)
        self._reports.add(reporting)
        reporting.add_done_callback(self._reports.discard)

    async def await_reports(self) -> None:
        """Waits for the reports that have been started."""
        if reports := list(self._reports):
            await asyncio.wait([asyncio.wrap_future(it) for it in reports])

    def raise_if_refused(self) -> None:
        if self._refusal:
            raise self._refusal

    async def admit(self, node: Node) -> None:
        """Waits until the node may begin."""
        await self.await_reports()
        attempt = self._attempt
        has_budget = not attempt.is_spent and (not attempt.checks_budget or await has_room(attempt))
        if has_budget and not attempt.stop.is_draining:
            return

        self._held.add(node.id)
        self._changed.notify()
        try:
            await self._released.wait()
        except asyncio.CancelledError:
            self._held.discard(node.id)
            raise

    async def until_ready(self, journal: Journal) -> None:
        """Waits inside a step for the journal's next entry, and releases blocked nodes when the budget
        allows.
        """
        attempt = self._attempt
        while not journal.is_ready():
            if not self._held:
                await self._changed.wait()
            elif journal.can_resume_at(self._held):
                await hold_if_draining(attempt, attempt.scope())
                await wait_for_budget(attempt, attempt.scope())
                self._release()
            elif (left := self._next_ask - time.monotonic()) > 0:
                await self._changed.wait(left)
            else:
                await self._ask(journal)

    async def _report(self, request: Request, result: LLMResult | None) -> None:
        try:
            await request.report(result)
        except Exception as error:
            self._refusal = error

    async def _ask(self, journal: Journal) -> None:
        """Releases the blocked nodes if the budget allows.

        They are also released if the graph stays idle but would lose work by parking. It then runs until it
        can park safely.
        """
        is_free = not self._attempt.stop.is_draining and await has_room(self._attempt)
        is_idle = journal.is_idle_but_for(self._held) and not journal.can_resume_at(self._held)
        if is_free or (is_idle and self._was_idle):
            self._release()
        else:
            self._next_ask = time.monotonic() + _ASK_SECONDS
            self._was_idle = is_idle

    def _release(self) -> None:
        self._held.clear()
        self._next_ask = 0
        self._was_idle = False
        self._released.notify()
