"""Wraps the tools of the OpenAI Agents SDK, so that each call is a step and a replay does not repeat it.

Hosted tools are not wrapped, because they run at OpenAI as part of the model request.

The step writes the tool's result to the task's output stream. If a guardrail may still reject the result, the
result is held back (*withheld*) instead.
"""

import copy
import json
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

from agents import (
    ApplyPatchTool,
    AsyncComputer,
    Computer,
    ComputerTool,
    CustomTool,
    FunctionTool,
    HostedMCPTool,
    LocalShellTool,
    RunContextWrapper,
    ShellTool,
    Tool,
    Usage,
)
from agents.tool import _DEFAULT_FAILURE_HANDLED_ATTR
from agents.tool_context import ToolContext
from agents.usage import deserialize_usage, serialize_usage
from agents.util._approvals import evaluate_function_tool_approval

from .._shared.values import Object
from ._callbacks import recorded_guardrails
from ._steps import Steps, as_json, call_maybe_async, is_recordable
from ._view import View

Invoke = Callable[[FunctionTool, ToolContext[Any], str], Awaitable[Any]]

# An attribute that marks a recorded tool, and the copies that the SDK makes of it.
_IS_RECORDED = "_is_recorded_by_muster"
_EDITOR_METHODS = ("create_file", "update_file", "delete_file")


class Tools:
    """Makes recorded copies of tools. `invoke` calls a function tool inside its step."""

    def __init__(self, steps: Steps, view: View, invoke: Invoke) -> None:
        self._steps = steps
        self._view = view
        self._invoke = invoke

    def recorded(self, original: Tool) -> Tool:
        if getattr(original, _IS_RECORDED, False):
            return original

        tool = copy.copy(original)
        vars(tool)[_IS_RECORDED] = True
        if isinstance(tool, FunctionTool) and isinstance(original, FunctionTool):
            self._record_function(tool, original)
        elif isinstance(tool, ShellTool | LocalShellTool):
            tool.executor = self._steps.callback(f"tool {tool.name}", tool.executor)
        elif isinstance(tool, CustomTool):
            self._record_custom(tool, tool.on_invoke_tool)
        elif isinstance(tool, ApplyPatchTool):
            tool.editor = SimpleNamespace(**self._methods(tool, tool.editor, _EDITOR_METHODS))
        elif isinstance(tool, ComputerTool) and isinstance(tool.computer, Computer | AsyncComputer):
            methods = self._methods(tool, tool.computer, AsyncComputer.__abstractmethods__)
            tool.computer = copy.copy(tool.computer)
            vars(tool.computer).update(methods)
            tool.on_safety_check = self._steps.callback("on_safety_check", tool.on_safety_check)
        elif isinstance(tool, HostedMCPTool):
            tool.on_approval_request = self._steps.callback(
                "on_approval_request", tool.on_approval_request, lambda request: request.data.id
            )

        if isinstance(tool, ShellTool | CustomTool | ApplyPatchTool):
            tool.needs_approval = self._recorded_policy(tool.needs_approval)
            tool.on_approval = self._steps.callback(
                "on_approval", tool.on_approval, lambda _, item: item.call_id
            )
        return tool

    def _methods(self, tool: Tool, owner: object, names: Any) -> Object:
        return {
            name: self._steps.callback(f"tool {tool.name} {name}", getattr(owner, name, None))
            for name in names
        }

    def _recorded_policy(self, needs_approval: Any, code: object = None) -> Any:
        """Records the decision to ask for approval, so that a replay makes the same decision.

        Otherwise a replay could decide that no approval is needed, and run a call that a person has denied.
        """
        return self._steps.callback(
            "needs_approval", needs_approval, lambda _context, _arguments, id: id, code
        )

    def _record_custom(self, tool: CustomTool, function: Callable[..., Any]) -> None:
        async def invoke(context: ToolContext[Any], input: str) -> str:
            return str(await call_maybe_async(function, context, input))

        tool.on_invoke_tool = self._steps.callback(f"tool {tool.name}", invoke, code=function)

    def _record_function(self, tool: FunctionTool, original: FunctionTool) -> None:
        async def invoke(context: ToolContext[Any], arguments: str) -> Any:
            return await self._call_function(original, context, arguments)

        async def needs_approval(context: RunContextWrapper[Any], arguments: Object, id: str) -> bool:
            # The SDK requires approval for any call whose arguments are changed by validation. It cannot
            # detect such a change through our wrapper, so ask it about the original tool.
            decision = await evaluate_function_tool_approval(original, context, json.dumps(arguments), id)
            return decision.outcome == "require_approval"

        tool.on_invoke_tool = invoke
        if callable(original.needs_approval) and not self._steps.began_in_checkpoint:
            tool.needs_approval = self._recorded_policy(needs_approval, original.needs_approval)
        tool.tool_input_guardrails = recorded_guardrails(self._steps, original.tool_input_guardrails)
        tool.tool_output_guardrails = recorded_guardrails(self._steps, original.tool_output_guardrails)

    async def _call_function(self, tool: FunctionTool, context: ToolContext[Any], arguments: str) -> Any:
        view = self._view
        id = context.tool_call_id
        shared_usage = context.usage
        extras: Object = {}

        async def execute() -> Any:
            # Give this call its own copy of the usage counter. Its requests can then be told apart from those
            # of parallel calls.
            before = _copy_of(shared_usage)
            context.usage = _copy_of(shared_usage)
            try:
                output = await self._invoke(tool, context, arguments)
            finally:
                used = _difference(before, context.usage)
                context.usage = shared_usage

            if used.requests:
                extras["usage"] = serialize_usage(used)
            if getattr(context, _DEFAULT_FAILURE_HANDLED_ATTR, False):
                extras["has_failed"] = True

            if not is_recordable(output):
                # The output cannot be stored, so convert it in the same way as the SDK would for the model.
                output = as_json(output) if tool.output_json_schema else str(output)
            if tool.tool_output_guardrails or view.may_reject_results:
                extras["is_withheld"] = True
            else:
                await view.show_result(id, output)
            return output

        output = await self._steps.run(f"tool {id}", execute, extras=extras, code=tool.on_invoke_tool)
        if "usage" in extras:
            shared_usage.add(deserialize_usage(extras["usage"]))
        # If the tool failed, the output is the error's text. This flag keeps the SDK from validating that
        # text against the tool's output schema.
        setattr(context, _DEFAULT_FAILURE_HANDLED_ATTR, "has_failed" in extras)
        if "is_withheld" in extras:
            view.open_calls.add(id)
        else:
            view.open_calls.discard(id)
        return output


def _copy_of(usage: Usage) -> Usage:
    copied = copy.copy(usage)
    copied.request_usage_entries = list(usage.request_usage_entries)
    return copied


def _difference(before: Usage, after: Usage) -> Usage:
    used = Usage()
    for request in after.request_usage_entries[len(before.request_usage_entries) :]:
        used.add(Usage(requests=1, **vars(request)))
    used.requests = after.requests - before.requests
    return used
