"""Runs a function that takes a pydantic-ai `RunContext`, such as a tool, as a step.

A replay skips the function, but the run must still end up in the same state. The step therefore records the
function's token usage and the side effects that pydantic-ai tracks, and a replay applies them again.

A `ChangeDetector` does the same for the function's changes to `deps` and other objects of the run.
"""

from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import replace
from typing import Any

from pydantic_ai import RunContext, RunUsage
from pydantic_ai.durable_exec import CallToolResult

# pydantic-ai's own durable execution engines use these private functions to record calls. The public
# alternative, `BaseDurabilityCapability`, is too limited. It rejects toolsets without an id and unregistered
# models, and it does not record toolsets that are passed to a run.
from pydantic_ai.durable_exec._toolset import (
    apply_unit_side_effects,
    guard_run_context,
    guarding_run_context,
    record_tool_call_result,
    tool_call_side_effects,
    unwrap_tool_call_result,
)

from ._changes import ChangeDetector
from ._steps import CALL_RESULT, USAGE, StepResult
from ._usage import counting_delegates

Work = Callable[[RunContext[Any]], Awaitable[Any]]

# pydantic-ai raises an error if a recorded function misuses its context. These are the words that the error
# message uses for Muster's concepts.
_NOUNS = {"unit_noun": "step", "container_noun": "handler"}


class RecordedCall:
    def __init__(self, changes: ChangeDetector, work: Work) -> None:
        self._changes = changes
        self._ctx = changes.ctx
        self._work = work
        self._has_run = False

    async def run(self, name: str, *identity: object) -> Any:
        """Runs the function as a step. `identity` distinguishes the call from others with the same name."""

        async def record() -> StepResult:
            recorded, _ = await self.execute()
            return recorded

        with self._changes.tracked.restoring():
            recorded = await self._changes.steps.run(name, record, *identity)
        return await self.finish(recorded)

    async def execute(self) -> tuple[StepResult, CallToolResult]:
        """Calls the function inside the step. Returns the step's result, and the function's unserialized result."""
        self._has_run = True
        ctx = self._ctx
        before = self._changes.toolset_digest()
        usage = copy(ctx.usage)
        # Give the function its own copy of the usage counter. The usage of any agents that it runs can then
        # be told apart from that of parallel tools.
        step_context = guard_run_context(replace(ctx, usage=copy(usage)), **_NOUNS)

        try:
            async with counting_delegates(step_context.usage):
                # `guard_run_context` above does not stop the function from calling `submit_output`, so this
                # second guard is needed.
                with guarding_run_context(step_context, **_NOUNS):
                    result = await record_tool_call_result(
                        self._changes.tracked.track(lambda: self._work(step_context))
                    )
        except Exception:
            ctx.usage.incr(step_context.usage - usage)
            raise

        recorded: StepResult = {"result": CALL_RESULT.dump(result)}
        if (used := step_context.usage - usage) != RunUsage():
            recorded["usage"] = USAGE.dump(used)
        return recorded | self._changes.since(before), result

    async def finish(
        self, recorded: StepResult, on_result: Callable[[CallToolResult], None] = lambda _: None
    ) -> Any:
        """Applies the recorded usage and side effects to the run. This also happens in a replay.

        Then returns the function's recorded result, or raises its recorded error.
        """
        if not self._has_run:
            self._changes.check_replay(recorded)
        if "usage" in recorded:
            self._ctx.usage.incr(USAGE.load(recorded["usage"]))
        result = CALL_RESULT.load(recorded["result"])
        on_result(result)
        if effects := tool_call_side_effects(result):
            await apply_unit_side_effects(self._ctx, effects, run_here=set())
        return unwrap_tool_call_result(result)
