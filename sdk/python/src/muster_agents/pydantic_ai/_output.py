"""Records a pydantic-ai agent's output function and validators as a step.

A replay must not run these functions again. They may have side effects, or return a different result the
second time.
"""

from copy import copy
from dataclasses import dataclass
from typing import Any

from pydantic_ai import ModelRequest, RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering, WrapOutputProcessHandler
from pydantic_ai.durable_exec._toolset import unwrap_tool_call_result, wrap_tool_call_result
from pydantic_ai.exceptions import ToolRetryError
from pydantic_ai.output import OutputContext

from .._replay.results import DeclaredType, decode_result, encode_result
from .._shared.errors import Fatal
from ._changes import ChangeDetector
from ._steps import CALL_RESULT, USAGE, Codec, StepResult, Steps
from ._view import View

_REQUEST = Codec(ModelRequest)


@dataclass
class RecordOutput(AbstractCapability[Any]):
    steps: Steps
    view: View

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="innermost")

    async def wrap_output_process(
        self,
        ctx: RunContext[Any],
        *,
        output_context: OutputContext,
        output: Any,
        handler: WrapOutputProcessHandler,
    ) -> Any:
        if self.steps.is_old_response or not (output_context.has_function or self.view.has_validators):
            return await handler(output)

        declared = DeclaredType(is_exact=True, classes={type(output).__name__: type(output)})
        changes = ChangeDetector(
            self.steps,
            ctx,
            "an output function or validator",
            "return the changed data as part of the output",
            handler,
        )
        has_run = False
        # Contains the processed output, unless this is a replay or the output was rejected.
        values: list[Any] = []

        async def run_handler() -> None:
            values.append(await changes.tracked.track(lambda: handler(output)))

        async def process() -> StepResult:
            nonlocal has_run
            has_run = True
            usage = copy(ctx.usage)
            before = changes.toolset_digest()
            recorded: StepResult = {}

            try:
                result = await wrap_tool_call_result(run_handler())
            except ToolRetryError as error:
                recorded["feedback"] = _REQUEST.dump(ModelRequest([error.tool_retry]))
            else:
                if values:
                    try:
                        recorded["value"] = encode_result("an output", values[0], declared)
                    except Fatal:
                        # pydantic-ai allows any object as an output. Only a replay would need the stored value.
                        recorded["is_unstorable"] = True
                else:
                    recorded["error"] = CALL_RESULT.dump(result)
            recorded["usage"] = USAGE.dump(ctx.usage - usage)
            return recorded | changes.since(before)

        with changes.tracked.restoring():
            recorded: StepResult = await self.steps.run("output", process)
        if recorded.keys().isdisjoint(("value", "feedback", "error")):
            self.steps.mark_unrepeatable()
            if not has_run and "is_unstorable" in recorded:
                self.steps.diverge(
                    "the agent's output could not be stored, so a replay would run its output function and "
                    "validators again. Return a value that a step can store, such as a dataclass or a model, and "
                    "retry the task from the start"
                )
            # An old record has neither the output nor the function's changes.
            return values[0] if values else await handler(output)

        if not has_run:
            changes.check_replay(recorded)
            ctx.usage.incr(USAGE.load(recorded["usage"]))
        if "feedback" in recorded:
            raise ToolRetryError(_REQUEST.load(recorded["feedback"]).parts[0])
        if "error" in recorded:
            return unwrap_tool_call_result(CALL_RESULT.load(recorded["error"]))
        self.steps.mark_unrepeatable()
        return values[0] if values else decode_result(recorded["value"], declared)
