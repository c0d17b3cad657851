"""Counts the requests of pydantic-ai's models, including the requests of delegates.

A *delegate* is another agent that a tool runs directly, so its requests are not recorded as steps.

The *meter* reports the counts to the server, which applies rate limits and budgets to them.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass
from functools import wraps
from typing import Any

from pydantic_ai import Agent, ModelMessage, ModelResponse, RequestUsage, RunUsage
from pydantic_ai._model_request_attempts import carried_attempts
from pydantic_ai.exceptions import FallbackExceptionGroup
from pydantic_ai.models import Model

from .._frameworks.model_usage import (
    CACHE_WRITE_FIELDS,
    CACHED_FIELDS,
    ModelUsage,
    current_meter,
    estimated_usage,
    normalized_usage,
)
from .._frameworks.uncounted_runs import note_uncounted_run, watching_uncounted_runs
from .._shared.values import Object


@dataclass
class _DelegatedUsage:
    """A tool's `ctx.usage`, and how much of it has already been counted."""

    usage: RunUsage
    counted: RunUsage


_delegated: ContextVar[_DelegatedUsage | None] = ContextVar("muster_delegated_usage", default=None)
_original_iter = Agent.iter


def _usage_of(reported: RequestUsage | RunUsage | None, total: int | None = None) -> ModelUsage | None:
    if not reported:
        return None
    return normalized_usage(
        reported.input_tokens,
        reported.output_tokens,
        total=total,
        cached=reported.cache_read_tokens or max(reported.details.get(name, 0) for name in CACHED_FIELDS),
        cache_write=reported.cache_write_tokens
        or max(reported.details.get(name, 0) for name in CACHE_WRITE_FIELDS),
        reasoning=reported.output_reasoning_tokens or reported.details.get("reasoning_tokens"),
    )


async def report_request(
    model: Model,
    messages: list[ModelMessage],
    response: ModelResponse | None,
    total_tokens: int | None,
    error: BaseException | None,
) -> None:
    """Reports the usage of a request. After an error, `response` is the partial response.

    A `FallbackModel` may try several models, and the usage of those that failed is reported too. The caller
    has already counted one request for the first model, so this function counts one more for each further
    model.
    """
    meter = current_meter.get()
    name = model.model_name
    if response:
        failed = response.failed_attempts or []
    elif isinstance(error, FallbackExceptionGroup):
        failed = list(error.attempts)
    else:
        failed = carried_attempts(error) if error else []

    is_exhausted = not response and isinstance(error, FallbackExceptionGroup)
    for number, attempt in enumerate(failed, 1):
        has_successor = number < len(failed) or not is_exhausted
        await meter.report(attempt.model_name, _usage_of(attempt.usage), requests=int(has_successor))

    if response:
        usage = _usage_of(response.usage, total_tokens)
        if error:
            usage = estimated_usage(usage, messages, response)
        elif not usage:
            meter.note_missing_usage(name)
        await meter.report(response.model_name if name.startswith("fallback:") else name, usage)


@asynccontextmanager
async def counting_delegates(usage: RunUsage) -> AsyncIterator[None]:
    """Reports the usage of a function's delegates, which are the agents that the function runs directly.

    Use it around a function that may pass `usage` to `agent.run`.
    """
    delegated = _DelegatedUsage(usage, copy(usage))
    token = _delegated.set(delegated)
    async with watching_uncounted_runs(current_meter.get().attempt):
        try:
            yield
        finally:
            _delegated.reset(token)
            used = usage - delegated.counted
            if used.requests and not _usage_of(used):
                note_uncounted_run("an agent")
            await current_meter.get().report(None, _usage_of(used), used.requests)


@contextmanager
def counted_by_steps(options: Object) -> Iterator[Object]:
    """Yields the options for a run that reports its own usage.

    If a tool has started the run, this keeps the tool from reporting the same usage a second time.
    """
    delegated = _delegated.get()
    if not delegated or options.get("usage") is not delegated.usage:
        yield options
        return
    before = copy(delegated.usage)
    run_usage = copy(delegated.usage)
    try:
        yield {**options, "usage": run_usage}
    finally:
        delegated.usage.incr(run_usage - before)
        delegated.counted.incr(run_usage - before)


@wraps(_original_iter)
def _watched_iter(agent: Agent[Any, Any], *args: Any, **options: Any) -> Any:
    """Notices an agent that starts inside Muster's `run`. Elsewhere, this only calls the original method.

    The method is replaced for the whole process, because pydantic-ai has no hook for all agents. Every way to run
    an agent calls `Agent.iter`.
    """
    if current_meter.get(None):
        delegated = _delegated.get()
        is_counted_by_tool = delegated is not None and options.get("usage") is delegated.usage
        capabilities = options.get("capabilities") or ()
        is_recorded = any(getattr(capability, "counts_requests", False) for capability in capabilities)
        if not is_counted_by_tool and not is_recorded:
            note_uncounted_run(agent.name or "an agent")
    return _original_iter(agent, *args, **options)


Agent.iter = _watched_iter  # type: ignore[method-assign,assignment]
