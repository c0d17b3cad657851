"""Makes a step of each call to a pydantic-ai tool, and a question of each approval."""

from copy import copy
from dataclasses import dataclass, replace
from typing import Any

from pydantic import ValidationError
from pydantic_ai import (
    AbstractToolset,
    CallToolsNode,
    DeferredToolRequests,
    DeferredToolResults,
    ModelRequestNode,
    RunContext,
    RunUsage,
    ToolReturn,
    ToolReturnPart,
    ToolsetTool,
    WrapperToolset,
)
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.durable_exec import CallToolResult

# How pydantic-ai's own engines record a call. The public way to these, `BaseDurabilityCapability`, refuses a toolset
# without an id and a model that is not registered, and makes no steps of a run's own toolsets.
from pydantic_ai.durable_exec._toolset import (
    apply_unit_side_effects,
    guard_run_context,
    guarding_run_context,
    record_tool_call_result,
    tool_call_side_effects,
    unwrap_tool_call_result,
)
from pydantic_ai.exceptions import ApprovalRequired, CallDeferred, ModelRetry, RunCancelled, ToolFailed

from ._attempt import log
from ._digests import digest_of_arguments
from ._errors import ReplayDiverged
from ._pydantic_steps import CALL_RESULT, USAGE, Codec, Steps
from ._pydantic_view import View
from ._task import Respondent
from ._values import Object

_OLDER_RESULT = Codec(ToolReturn)
# For pydantic-ai's messages about what a tool may not do with its context.
_NOUNS = {"unit_noun": "step", "container_noun": "handler"}


@dataclass
class RecordTools(AbstractCapability[Any]):
    steps: Steps
    view: View
    approver: Respondent

    def get_ordering(self) -> CapabilityOrdering:
        # Hooks then run in a replay too, and so rebuild their state. The agent's own handlers of approvals come first.
        return CapabilityOrdering(position="innermost")

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        return _RecordedToolset(toolset, self.steps, self.view, set())

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        # A node that comes with results has the response of an earlier run.
        if isinstance(node, CallToolsNode) and node.tool_call_results is None:
            await self.view.show_response(node.model_response, list(ctx.tools.values()))
        return node

    async def after_node_run(self, ctx: RunContext[Any], *, node: Any, result: Any) -> Any:
        if isinstance(node, CallToolsNode):
            message = result.request if isinstance(result, ModelRequestNode) else ctx.messages[-1]
            results = [part for part in message.parts if isinstance(part, ToolReturnPart)]
            await self.view.show_results(results)
            if any(part.outcome not in ("retried", "skipped") for part in results):
                self.steps.note_progress()
        return result

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults:
        results = DeferredToolResults()
        for call in requests.approvals:
            id = call.tool_call_id
            await self.view.show_call(call)
            self.steps.note_progress()
            question = f"Run {call.tool_name} with {call.args_as_json_str()}?"
            results.approvals[id] = await self.steps.task.approve(question, id, self.approver, call=id)
            if not results.approvals[id]:
                await self.view.show_denial(id)
        return results


@dataclass
class _RecordedToolset(WrapperToolset[Any]):
    steps: Steps
    view: View
    # The run's steps, as pydantic-ai counts them, in which a tool with `durable=False` may have changed `deps`.
    with_plain_calls: set[int]

    async def call_tool(
        self, name: str, tool_args: Object, ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        if tool.tool_def.durable is False:
            self.with_plain_calls.add(ctx.run_step)
            return await self.wrapped.call_tool(name, tool_args, ctx, tool)
        has_run = False

        async def execute() -> Object:
            nonlocal has_run
            has_run = True
            return await self._execute(name, tool_args, ctx, tool)

        recorded = await self.steps.run(f"tool {ctx.tool_call_id}", execute)
        if recorded.get("shown", True):
            self.view.note_result(str(ctx.tool_call_id))
        if "result" not in recorded:
            return self._from_older_library(recorded)
        if not has_run and "deps" in recorded and recorded["deps"] != _digest_of(ctx.deps):
            raise ReplayDiverged(_about_deps(name))
        if "usage" in recorded:
            ctx.usage.incr(USAGE.load(recorded["usage"]))
        result = CALL_RESULT.load(recorded["result"])
        if not isinstance(_value_or_error(result), ModelRetry | ValidationError):
            self.steps.note_progress()
        if effects := tool_call_side_effects(result):
            await apply_unit_side_effects(ctx, effects, run_here=set())
        return unwrap_tool_call_result(result)

    async def _execute(
        self, name: str, arguments: Object, ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Object:
        deps, usage = _digest_of(ctx.deps), copy(ctx.usage)
        # With a copy, what the tool's own agents use can be told from what parallel tools use.
        own = guard_run_context(replace(ctx, usage=copy(usage)), **_NOUNS)
        try:
            # Only this second guard refuses `submit_output`.
            with guarding_run_context(own, **_NOUNS):
                result = await record_tool_call_result(self.wrapped.call_tool(name, arguments, own, tool))
        except Exception:
            ctx.usage.incr(own.usage - usage)
            raise
        recorded = {"result": CALL_RESULT.dump(result)}
        if (used := own.usage - usage) != RunUsage():
            recorded["usage"] = USAGE.dump(used)
        if (changed := _digest_of(ctx.deps)) != deps and ctx.run_step not in self.with_plain_calls:
            log.warning("task %s: %s", self.steps.task.id, _about_deps(name))
            recorded["deps"] = changed
        outcome = _outcome_of(_value_or_error(result))
        recorded["shown"] = bool(outcome) and await self.view.write_from_tool(str(ctx.tool_call_id), outcome)
        return recorded

    def _from_older_library(self, recorded: Object) -> Any:
        if "retry" in recorded:
            raise ModelRetry(recorded["retry"])
        self.steps.note_progress()
        if "failed" in recorded:
            raise ToolFailed(recorded["failed"])
        return _OLDER_RESULT.load(recorded)


def _value_or_error(result: CallToolResult) -> Any:
    try:
        return unwrap_tool_call_result(result)
    except (ApprovalRequired, CallDeferred, ModelRetry, RunCancelled, ToolFailed, ValidationError) as error:
        return error


def _outcome_of(value: Any) -> Object:
    """The fields of a `tool_result` part. It is empty while the call is open, or if a hook may handle the error."""
    if isinstance(value, ApprovalRequired | CallDeferred | ValidationError):
        return {}
    if isinstance(value, Exception):
        return {"error": str(value)}
    return {"output": value.return_value if isinstance(value, ToolReturn) else value}


def _digest_of(deps: object) -> str:
    """It covers plain data, dataclasses and models, but no other objects, such as clients, whose state may vary."""
    return digest_of_arguments((deps,), {})


def _about_deps(name: str) -> str:
    advice = "give it durable=False, and put its other effects into steps"
    return f"the tool {name!r} has changed `deps`, which a replay does not repeat: {advice}"
