"""Counts the requests of pydantic-ai's models, including the requests of delegates.

A *delegate* is another agent that a tool runs directly, so its requests are not recorded as steps.

The *meter* reports the counts to the server, which applies rate limits and budgets to them.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass

from pydantic_ai import ModelMessage, ModelResponse, RequestUsage, RunUsage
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
class DelegatedUsage:
    """A tool's `ctx.usage`, and how much of it has already been counted."""

    usage: RunUsage
    counted: RunUsage
    # The requests that were counted when they waited for the rate limits.
    acquired_count: int = 0


current_delegated: ContextVar[DelegatedUsage | None] = ContextVar("muster_delegated_usage", default=None)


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

    A `FallbackModel` may try several models, and the usage of those that failed is reported too.
    """
    meter = current_meter.get()
    name = model.model_name
    if response:
        failed = response.failed_attempts or []
    elif isinstance(error, FallbackExceptionGroup):
        failed = list(error.attempts)
    else:
        failed = carried_attempts(error) if error else []

    for attempt in failed:
        await meter.report(attempt.model_name, _usage_of(attempt.usage))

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
    delegated = DelegatedUsage(usage, copy(usage))
    token = current_delegated.set(delegated)
    async with watching_uncounted_runs(current_meter.get().attempt):
        try:
            yield
        finally:
            current_delegated.reset(token)
            used = usage - delegated.counted
            if used.requests and not _usage_of(used):
                note_uncounted_run("an agent")
            request_count = max(0, used.requests - delegated.acquired_count)
            await current_meter.get().report(None, _usage_of(used), request_count)


@contextmanager
def counted_by_steps(options: Object) -> Iterator[Object]:
    """Yields the options for a run that reports its own usage.

    If a tool has started the run, this keeps the tool from reporting the same usage a second time.
    """
    delegated = current_delegated.get()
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
