"""Writes the tool calls, results and final answer of an OpenAI Agents SDK run to the task's output stream.

In this module, to *show* something means to write it to that stream. Users must not see text that a guardrail
goes on to reject, so such text is held back (*withheld*) until the guardrails have passed.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from agents import Agent, RunResult, Tool

from .._frameworks.response_parts import annotation_part, call_part, displayable, file_part
from .._messages.files import without_files
from .._operations.meters import exempt_from_budget
from .._shared.parts import ToolResultPart, WorkerPart
from .._shared.values import Object, as_text
from ._steps import Steps, as_json

# The types of the tool calls that the application runs or approves. The value is the name to display if such
# a call has no name of its own.
_CALL_TYPES = {
    "function_call": "",
    "custom_tool_call": "",
    "mcp_approval_request": "",
    "apply_patch_call": "apply_patch",
    "computer_call": "computer",
    "local_shell_call": "local_shell",
    "shell_call": "shell",
}


class View:
    """Writes a run's output to the task's stream.

    An agent that is used as a tool or in a guardrail answers its caller, not the user. Its view therefore has
    `is_hidden` set.
    """

    def __init__(self, steps: Steps, is_hidden: bool) -> None:
        self.is_hidden = is_hidden
        self._steps = steps
        self._task = steps.task
        # `_agent` is the agent that made the latest model request. `may_reject` says whether a guardrail or
        # an error handler may still reject that agent's answer.
        self._agent: Agent[Any] | None = None
        self.may_reject = False
        # The last response's text, if it was not streamed because it might be rejected.
        self.withheld_text = ""
        self.withheld_parts: list[WorkerPart] = []
        self.has_handled_error = False
        # The ids of the calls that were shown, but whose results were not.
        self.open_calls: set[str] = set()

    def begin_response(self, agent: Agent[Any], may_reject: bool) -> None:
        self._agent = agent
        self.may_reject = may_reject

    @property
    def may_reject_results(self) -> bool:
        """Whether a tool's result can become the final answer, and then be rejected."""
        return (
            self.may_reject and self._agent is not None and self._agent.tool_use_behavior != "run_llm_again"
        )

    async def show_output(self, output: list[Object], tools: list[Tool]) -> list[str]:
        """Shows a response's calls and images, and returns the calls' ids."""
        names = {tool.name for tool in tools}
        ids = []
        for item in output:
            kind = item["type"]
            if kind == "image_generation_call" and item.get("result"):
                media_type = f"image/{item.get('output_format') or 'png'}"
                await self._task.part(file_part(media_type, item["result"]))
            # A handoff is also a function call, but it is not in `tools`.
            elif kind in _CALL_TYPES and (kind != "function_call" or item["name"] in names):
                id = item.get("call_id") or item["id"]
                ids.append(id)
                name = item.get("name") or _CALL_TYPES[kind]
                await self._task.part(call_part(id, name, arguments_of(item)))
        return ids

    async def show_result(self, call: str, output: Any) -> None:
        if not self.is_hidden:
            await self._task.part(_result_part(call, output))

    async def show_denial(self, call: str) -> None:
        self.open_calls.discard(call)
        await self._steps.callback("denial", self._task.part)(
            {"type": "tool_result", "call": call, "denied": True}
        )

    async def show_open_results(self, items: Sequence[Any]) -> None:
        """Shows results as the model receives them, which is after guardrails, timeouts and error handling."""
        if not self.open_calls:
            return

        parts = []
        for item in reversed(items):
            call = item.get("call_id") or item.get("approval_request_id")
            if call in self.open_calls and item.get("type") not in _CALL_TYPES:
                self.open_calls.remove(call)
                parts.append(_result_part(call, _output_of(item)))
        if parts and not self.is_hidden:
            await self._steps.run("results", lambda: self._show_all(reversed(parts)))

    async def show_end(self, result: RunResult) -> None:
        if self.open_calls:
            await self.show_open_results(
                [item.to_input_item() for item in result.new_items if item.type != "tool_approval_item"]
            )
        if self.withheld_text or self.has_handled_error:
            text = as_text(displayable(as_json(result.final_output)))
            parts: list[WorkerPart] = [{"type": "text", "text": text}] if text else []
            if not self.has_handled_error:
                parts += self.withheld_parts
            # The answer is already paid for, so write it even if the task's spending limit is used up.
            with exempt_from_budget(self._steps.task._attempt):
                await self._steps.run("answer", lambda: self._show_all(parts))

    async def _show_all(self, parts: Iterable[WorkerPart]) -> None:
        for part in parts:
            await self._task.part(part)


def citations_in(output: list[Object]) -> list[WorkerPart]:
    pieces = [piece for item in output if item["type"] == "message" for piece in item.get("content") or ()]
    return [annotation_part(annotation) for piece in pieces for annotation in piece.get("annotations") or ()]


def arguments_of(call: Object) -> str:
    if "arguments" in call:
        return as_text(call["arguments"] or {})
    names = ("input", "action", "actions", "operation", "operations")
    return as_text({name: call[name] for name in names if call.get(name) is not None})


def _output_of(item: Object) -> Any:
    if "approve" in item:
        return "approved" if item["approve"] else "denied"
    return item.get("output", item.get("status"))


def _result_part(call: str, output: Any) -> ToolResultPart:
    # Pydantic rejects some values that the SDK accepts, such as a set as a dict's key.
    with suppress(TypeError, ValueError):
        output = as_json(output)
    return {
        "type": "tool_result",
        "call": call,
        "output": without_files(_without_file_data(displayable(output))),
    }


def _without_file_data(output: Any) -> Any:
    """Removes the base64 content of the files in a tool's output.

    `without_files` is not enough here. It recognizes a file by a `data:` prefix or a media type, and these
    files may have neither.
    """
    if isinstance(output, list):
        return [_without_file_data(item) for item in output]
    if isinstance(output, dict) and output.get("type") in ("file", "input_file"):
        return {name: value for name, value in output.items() if name != "file_data"}
    return output
