"""Records each call of a pydantic-ai tool or its `args_validator` as a step, so that a replay does not repeat
it.

If a call needs approval, this module asks a person with one of the task's questions.
"""

from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from pydantic import ValidationError
from pydantic_ai import (
    AbstractToolset,
    CallToolsNode,
    DeferredToolRequests,
    DeferredToolResults,
    ModelRequestNode,
    RunContext,
    ToolDenied,
    ToolReturn,
    ToolReturnPart,
    ToolsetTool,
    WrapperToolset,
)
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.durable_exec import CallToolResult
from pydantic_ai.durable_exec._toolset import run_args_validator, unwrap_tool_call_result
from pydantic_ai.exceptions import ApprovalRequired, CallDeferred, ModelRetry, RunCancelled, ToolFailed

from .._frameworks.approvals import ask_approval, denial_message
from .._old_records.pydantic_ai import bare_tool_result, is_bare_tool_result
from .._shared.values import Object
from .._worker.task import Respondent
from ._calls import RecordedCall
from ._changes import ChangeDetector
from ._direct_runs import rejecting_direct_runs
from ._steps import Codec, StepResult, Steps
from ._view import View

_ADVICE = "set durable=False on the tool, and move its other side effects into steps"


@dataclass
class RecordTools(AbstractCapability[Any]):
    steps: Steps
    view: View
    approver: Respondent

    def get_ordering(self) -> CapabilityOrdering:
        # Make this the innermost capability (plugin), so that the hooks of all other capabilities run outside
        # the tool's step. A replay skips only the step, so those hooks still run and can rebuild their state.
        # This order also lets the agent's own approval handlers run before Muster asks a person.
        return CapabilityOrdering(position="innermost")

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        return _RecordedToolset(toolset, self.steps, self.view, set())

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        # Show the model's response only if its tool calls have no results yet. If they have results, the
        # response comes from an earlier run that deferred those calls.
        if isinstance(node, CallToolsNode) and node.tool_call_results is None:
            await self.view.show_response(node.model_response, list(ctx.tools.values()))
        return node

    async def after_node_run(self, ctx: RunContext[Any], *, node: Any, result: Any) -> Any:
        if isinstance(node, CallToolsNode):
            message = result.request if isinstance(result, ModelRequestNode) else ctx.messages[-1]
            results = [part for part in message.parts if isinstance(part, ToolReturnPart)]
            await self.view.show_results(results)
            if any(part.outcome not in ("retried", "skipped") for part in results):
                self.steps.mark_unrepeatable()
        return result

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults:
        results = DeferredToolResults()
        for call in requests.approvals:
            id = call.tool_call_id
            await self.view.show_call(call)
            self.steps.mark_unrepeatable()
            question = f"Run {call.tool_name} with {call.args_as_json_str()}?"
            is_approved, reason = await ask_approval(
                self.steps.task._attempt, question, id, self.approver, id
            )
            results.approvals[id] = is_approved or (ToolDenied(denial_message(reason)) if reason else False)
            if not is_approved:
                await self.view.show_denial(id)
        return results


@dataclass
class _RecordedToolset(WrapperToolset[Any]):
    steps: Steps
    view: View
    # The `ctx.run_step` values at which the agent has called a tool with `durable=False`.
    with_unrecorded_calls: set[int]

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        tools = dict(await self.wrapped.get_tools(ctx))
        for name, tool in tools.items():
            if tool.args_validator_func and tool.tool_def.durable is not False:
                tools[name] = replace(tool, args_validator_func=partial(self._validate, tool))
        return tools

    async def _validate(self, tool: ToolsetTool[Any], ctx: RunContext[Any], /, **arguments: Any) -> None:
        """Runs the validator as a step, so that a replay does not run it again.

        The validator may read data that the tool then changes. A second validation could therefore reject a
        call that has already run.
        """
        subject = f"the `args_validator` of {tool.tool_def.name!r}"
        changes = ChangeDetector(self.steps, ctx, subject, _ADVICE, tool.args_validator_func)
        await RecordedCall(changes, partial(run_args_validator, tool, arguments)).run(
            f"validate {ctx.tool_call_id}"
        )

    async def call_tool(
        self, name: str, tool_args: Object, ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        def has_unrecorded_peer() -> bool:
            return ctx.run_step in self.with_unrecorded_calls

        id = str(ctx.tool_call_id)
        changes = ChangeDetector(
            self.steps, ctx, f"the tool {name!r}", _ADVICE, _code_of(tool), has_unrecorded_peer
        )
        if tool.tool_def.durable is False:
            self.with_unrecorded_calls.add(ctx.run_step)
            # The application has said that every replay may run this tool.
            with rejecting_direct_runs(None):
                return await changes.tracked.observe_unrecorded(
                    partial(self.wrapped.call_tool, name, tool_args, ctx, tool)
                )

        async def call_tool(step_context: RunContext[Any]) -> Any:
            return await self.wrapped.call_tool(name, tool_args, step_context, tool)

        call = RecordedCall(changes, call_tool)

        async def execute() -> StepResult:
            recorded, result = await call.execute()
            outcome = _outcome_of(_value_or_error(result))
            return recorded | {"shown": bool(outcome) and await self.view.write_from_tool(id, outcome)}

        with changes.tracked.restoring():
            recorded = await self.steps.run(f"tool {id}", execute)
        if recorded.get("shown", True):
            self.view.mark_result_shown(id)
        if self.steps.has_old_records and is_bare_tool_result(recorded):
            return bare_tool_result(recorded, Codec(ToolReturn).load, self.steps.mark_unrepeatable)
        return await call.finish(recorded, self._mark_unrepeatable_unless_retry)

    def _mark_unrepeatable_unless_retry(self, result: CallToolResult) -> None:
        if not isinstance(_value_or_error(result), ModelRetry | ValidationError):
            self.steps.mark_unrepeatable()


def _code_of(tool: Any) -> Any:
    """Returns the tool's function. For a tool that has none, returns the toolset that runs it."""
    while hasattr(tool, "source_tool"):
        tool = tool.source_tool
    code = getattr(tool, "call_func", tool.toolset)
    # A bound method is a new object in each model request, and would be searched again.
    return getattr(code, "__self__", code)


def _value_or_error(result: CallToolResult) -> Any:
    try:
        return unwrap_tool_call_result(result)
    except (ApprovalRequired, CallDeferred, ModelRetry, RunCancelled, ToolFailed, ValidationError) as error:
        return error


def _outcome_of(value: Any) -> Object:
    """Returns the `output` or `error` field for a `tool_result` part.

    Returns an empty dict if the call has no final result yet. That is the case if it needs approval, is
    deferred, or has a validation error that a hook may still handle.
    """
    if isinstance(value, ApprovalRequired | CallDeferred | ValidationError):
        return {}
    if isinstance(value, Exception):
        return {"error": str(value)}
    return {"output": value.return_value if isinstance(value, ToolReturn) else value}
