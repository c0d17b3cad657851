"""Applies the rate limits to the requests that are not steps: those of a direct run, and those of a fallback.

A *direct run* is an agent that starts inside Muster's `run`, but with its own `agent.run`.

Two methods are replaced for the whole process, because pydantic-ai has no hook for all agents, and none between the
models of a `FallbackModel`. Outside Muster's `run`, the replacements only call the original methods.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any

from pydantic_ai import Agent, RunContext
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.models import ModelRequestContext
from pydantic_ai.models.fallback import FallbackModel

from .._attempt.attempt import Attempt, current_context
from .._frameworks.failures import fail_task
from .._frameworks.model_usage import ModelMeter, current_meter
from .._frameworks.uncounted_runs import note_uncounted_run
from .._replay.records import FORMAT
from .._replay.scope import Scope
from .._shared.context_vars import set_within
from .._shared.errors import library_fatal
from ._usage import DelegatedUsage, current_delegated

# The scope in which the hooks of the current run execute. Every replay repeats the code in that scope.
_hook_scope: ContextVar[Scope | None] = ContextVar("muster_pydantic_ai_hook_scope", default=None)

_original_iter = Agent.iter
_original_chain = FallbackModel._chain


@contextmanager
def rejecting_direct_runs(scope: Scope | None) -> Iterator[None]:
    """Rejects the direct runs that begin in this scope, and not in a step inside it. None allows them all."""
    with set_within(_hook_scope, scope):
        yield


@dataclass
class _LimitRequests(AbstractCapability[Any]):
    meter: ModelMeter
    # Set if a tool counts the run's tokens.
    delegated: DelegatedUsage | None

    async def prepare_model_request(
        self, ctx: RunContext[Any], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        await self.meter.acquire_mid_step()
        if self.delegated:
            self.delegated.acquired_count += 1
        return request_context


@wraps(_original_iter)
def _watched_iter(agent: Agent[Any, Any], *args: Any, **options: Any) -> Any:
    """Every way to run an agent calls `Agent.iter`."""
    meter = current_meter.get(None)
    capabilities = options.get("capabilities") or ()
    if not meter or any(getattr(capability, "counts_requests", False) for capability in capabilities):
        return _original_iter(agent, *args, **options)

    name = agent.name or "an agent"
    _reject_in_hook(meter.attempt, name)
    delegated = current_delegated.get()
    if not delegated or options.get("usage") is not delegated.usage:
        delegated = None
        note_uncounted_run(name)
    options["capabilities"] = [*capabilities, _LimitRequests(meter, delegated)]
    return _original_iter(agent, *args, **options)


def _reject_in_hook(attempt: Attempt, name: str) -> None:
    # A task that an earlier release began must still finish.
    if attempt.replay.records.oldest_format < FORMAT:
        return
    context = current_context.get()
    if context and context.scope is _hook_scope.get():
        message = (
            f"a hook has started {name!r} with `agent.run`, so every replay would send its requests again. "
            "Start it with Muster's `run(task, agent, prompt=...)`, or inside `task.step`"
        )
        fail_task(attempt, library_fatal(message))


@wraps(_original_chain)
def _limited_chain(model: FallbackModel) -> Any:
    """A chain decides after each failure of one request whether the next model is asked."""
    chain = _original_chain(model)
    if not (meter := current_meter.get(None)):
        return chain
    decide = chain.falls_back

    async def falls_back(*args: Any, **options: Any) -> bool:
        does_fall_back = await decide(*args, **options)
        has_next_model = len(chain.exceptions) + len(chain.rejected_responses) < len(model.models)
        if does_fall_back and has_next_model:
            await meter.acquire_mid_step()
        return does_fall_back

    vars(chain)["falls_back"] = falls_back
    return chain


Agent.iter = _watched_iter  # type: ignore[method-assign,assignment]
FallbackModel._chain = _limited_chain  # type: ignore[method-assign,assignment]
