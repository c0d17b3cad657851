"""Writes the text, tool calls and results of a pydantic-ai run to the task's output stream.

In this module, to *show* something means to write it to that stream. The agent's validators and hooks may
still reject or change a response or a result. Such output is held back (*withheld*) until it is final.
"""

from collections.abc import Iterable, Sequence
from types import UnionType
from typing import Any, Union, get_args, get_origin

from pydantic_ai import Agent, ToolDefinition
from pydantic_ai import messages as ai
from pydantic_ai.capabilities import AbstractCapability, Hooks, Instrumentation, WrapperCapability
from pydantic_core import to_json, to_jsonable_python

from .._frameworks.response_parts import (
    Phases,
    call_part,
    citation_part,
    displayable,
    file_part,
    finish_parts,
)
from .._messages.files import without_files
from .._operations.meters import exempt_from_budget
from .._shared.parts import WorkerPart
from .._shared.values import Object
from ._steps import Steps

# The hooks that can reject or change a model's response, the run's output, and a tool's result.
_RESPONSE_HOOKS = ("after_model_request", "wrap_model_request", "on_model_request_error")
_OUTPUT_HOOKS = (
    "before_node_run",
    "wrap_node_run",
    "after_node_run",
    "before_output_validate",
    "wrap_output_validate",
    "after_output_validate",
    "on_output_validate_error",
    "before_output_process",
    "wrap_output_process",
    "after_output_process",
    "wrap_run",
    "after_run",
)
_RESULT_HOOKS = ("after_tool_execute", "wrap_tool_execute", "get_wrapper_toolset")
# pydantic-ai's built-in capabilities (plugins) never use these hooks to change text or results.
_HARMLESS_IF_BUILT_IN = ("wrap_run", "get_wrapper_toolset")
_REDACTED = "[Not shown]"


class View:
    def __init__(self, steps: Steps, agent: Agent[Any, Any], output_type: Any, is_private: bool) -> None:
        """If `is_private` is true, the run's text is not streamed.

        Its tool calls are still streamed, because a person may have to approve them.
        """
        self._steps = steps
        self._task = steps.task
        self._is_private = is_private
        self._takes_any_text = _takes_any_text(output_type or agent.output_type)
        while hasattr(agent, "wrapped"):
            agent = agent.wrapped

        self.has_validators = bool(agent._output_validators)
        self._may_change_response = False
        self._may_change_output = False
        self._may_change_results = False
        # Whether the latest model response was already written to the stream, during the step that requested
        # it.
        self.is_response_shown = False
        # The text of the last response, if the agent has yet to accept it.
        self._withheld_text = ""
        self._withheld_parts: list[WorkerPart] = []
        # The tool calls that are in the stream but have no result yet, by id. The value says whether readers
        # may see the call's result.
        self._open_calls: dict[str, bool] = {}

    def inspect_hooks(self, root: AbstractCapability[Any] | None) -> None:
        self._may_change_response = _has_hook(root, _RESPONSE_HOOKS)
        self._may_change_output = self.has_validators or _has_hook(root, _OUTPUT_HOOKS)
        self._may_change_results = _has_hook(root, _RESULT_HOOKS)

    @property
    def _streams_text(self) -> bool:
        return self._takes_any_text and not (self._may_change_response or self._may_change_output)

    # The methods below are called inside the step of a model request or of a tool, so they can write to the
    # stream directly.

    async def write_event(self, event: ai.ModelResponseStreamEvent, phases: Phases) -> None:
        if isinstance(event, ai.PartStartEvent | ai.PartDeltaEvent):
            piece = event.part if isinstance(event, ai.PartStartEvent) else event.delta
            await self._write_piece(piece, event.index, phases)

    async def write_from_model(
        self, response: ai.ModelResponse, tools: Sequence[ToolDefinition], is_streamed: bool
    ) -> bool:
        """Writes the rest of a response, unless it may still change. Returns whether it was written."""
        if not is_streamed:
            for index, part in enumerate(response.parts):
                await self._write_piece(part, index, Phases())
        if self._may_change_response or not (self._streams_text or response.tool_calls):
            return False
        await self._write_response(response, tools, with_text=not self._streams_text)
        return True

    async def write_from_tool(self, id: str, outcome: Object) -> bool:
        """Writes a call's `output` or `error`, unless it may still change. Returns whether it was written."""
        if self._may_change_results or id not in self._open_calls:
            return False
        await self._write_result(id, outcome)
        return True

    # The methods below run after the step of a request or a tool has ended. They are outside the step, so
    # they also run in a replay.

    def mark_calls_shown(self, response: ai.ModelResponse, tools: Sequence[ToolDefinition]) -> None:
        self._open_calls |= {
            call.tool_call_id: is_public for call, is_public in _visible_calls(response, tools)
        }

    def mark_result_shown(self, id: str) -> None:
        self._open_calls.pop(id, None)

    # The methods below are called outside any step, so each starts a step of its own for its writes. That
    # step is needed because another agent may be running steps in parallel. While any step is running, the
    # library rejects output from outside a step.

    async def show_response(self, response: ai.ModelResponse, tools: Sequence[ToolDefinition]) -> None:
        """Shows a response after the hooks have accepted or replaced it."""
        is_shown = self.is_response_shown
        self.is_response_shown = False
        self._withheld_text = "" if is_shown or response.tool_calls else _text_of(response)
        self._withheld_parts = [] if is_shown or response.tool_calls else _parts_after_text(response)
        if response.tool_calls and not is_shown:
            await self._steps.run("calls", lambda: self._write_response(response, tools, with_text=True))
            self.mark_calls_shown(response, tools)

    async def show_call(self, call: ai.ToolCallPart) -> None:
        """Shows a call that needs approval, even if its tool is private."""
        if call.tool_call_id not in self._open_calls:
            await self._steps.run("calls", lambda: self._write_call(call))
            self._open_calls[call.tool_call_id] = False

    async def show_denial(self, id: str) -> None:
        await self._steps.run("results", lambda: self._write_result(id, {"denied": True}))
        self.mark_result_shown(id)

    async def show_results(self, results: Iterable[ai.ToolReturnPart]) -> None:
        """Writes the tool results that are not in the stream yet.

        A tool's step normally writes its own result. But some calls never reach that step, such as a call
        with invalid arguments.
        """

        async def write() -> None:
            for result in missing:
                await self._write_result(result.tool_call_id, _outcome_of(result))

        if missing := [result for result in results if result.tool_call_id in self._open_calls]:
            await self._steps.run("results", write)
        self._open_calls.clear()

    async def show_answer(self, output: Any) -> None:
        if not (self._withheld_text or self._withheld_parts) or self._is_private:
            return
        if isinstance(output, str):
            text = output
        elif self._may_change_output and not isinstance(output, ai.BinaryContent):
            text = to_json(output, serialize_unknown=True, bytes_mode="base64").decode()
        else:
            text = self._withheld_text
        with exempt_from_budget(self._steps.task._attempt):
            await self._steps.run("answer", lambda: self._write_content(text, self._withheld_parts))

    async def _write_content(self, text: str, parts: list[WorkerPart]) -> None:
        if text:
            await self._task.write(text)
        for part in parts:
            await self._task.part(part)

    async def _write_piece(
        self, piece: ai.ModelResponsePart | ai.ModelResponsePartDelta, index: int, phases: Phases
    ) -> None:
        if self._is_private:
            return
        match piece:
            case ai.TextPart(content=text) | ai.TextPartDelta(content_delta=text) if self._streams_text:
                phases.begin(index, (piece.provider_details or {}).get("phase"))
                for part in phases.text(index, text):
                    await self._task.part(part)
            case ai.ThinkingPart(content=thought) | ai.ThinkingPartDelta(content_delta=str(thought)):
                await self._task.part({"type": "reasoning", "text": thought})

    async def _write_response(
        self, response: ai.ModelResponse, tools: Sequence[ToolDefinition], with_text: bool
    ) -> None:
        if not self._is_private:
            await self._write_content(_text_of(response) if with_text else "", _parts_after_text(response))
        for call, _ in _visible_calls(response, tools):
            await self._write_call(call)

    async def _write_call(self, call: ai.ToolCallPart) -> None:
        await self._task.part(call_part(call.tool_call_id, call.tool_name, call.args_as_json_str()))

    async def _write_result(self, id: str, outcome: Object) -> None:
        if not self._open_calls[id] and "denied" not in outcome:
            outcome = dict.fromkeys(outcome, _REDACTED)
        plain = to_jsonable_python(outcome, bytes_mode="base64", inf_nan_mode="null")
        part: Object = {"type": "tool_result", "call": id, **without_files(displayable(plain))}
        await self._task.part(part)


def _text_of(response: ai.ModelResponse) -> str:
    return "".join(part.content for part in response.parts if isinstance(part, ai.TextPart))


def _parts_after_text(response: ai.ModelResponse) -> list[WorkerPart]:
    """Returns the parts for citations, generated files, and the reason why an answer was truncated."""
    parts = []
    texts = [part for part in response.parts if isinstance(part, ai.TextPart)]
    citations = [citation for text in texts for citation in text.citations or ()]
    for citation in citations:
        span = getattr(citation.anchor, "start", None), getattr(citation.anchor, "end", None)
        for source in citation.sources:
            url, title, id = (getattr(source, name, None) for name in ("url", "title", "document_id"))
            parts.append(citation_part(url, title, id, span))
    parts += [file_part(file.media_type, file.base64) for file in response.files]
    return parts if response.tool_calls else parts + finish_parts(response.finish_reason)


def _visible_calls(
    response: ai.ModelResponse, tools: Sequence[ToolDefinition]
) -> list[tuple[ai.ToolCallPart, bool]]:
    """Returns the calls that readers may see. Each call's flag says whether they may see its result too."""
    hidden = {tool.name for tool in tools if tool.kind == "output" or tool.ui_visibility == "private"}
    redacted = {tool.name for tool in tools if tool.ui_visibility == "redacted"}
    return [
        (call, call.tool_name not in redacted) for call in response.tool_calls if call.tool_name not in hidden
    ]


def _outcome_of(result: ai.ToolReturnPart) -> Object:
    if result.outcome == "success":
        return {"output": result.content}
    if result.outcome == "denied":
        return {"denied": True}
    return {"error": result.model_response_str(wrap_if_error=False)}


def _takes_any_text(output_type: Any) -> bool:
    if get_origin(output_type) in (Union, UnionType):
        return _takes_any_text(get_args(output_type))
    if isinstance(output_type, list | tuple):
        return any(map(_takes_any_text, output_type))
    return output_type is str


def _has_hook(root: AbstractCapability[Any] | None, names: Sequence[str]) -> bool:
    capabilities: list[AbstractCapability[Any]] = []
    if root:
        root.apply(capabilities.append)
    return any(_implements(capability, name) for capability in capabilities for name in names)


def _implements(capability: AbstractCapability[Any], name: str) -> bool:
    method = getattr(type(capability), name)
    if isinstance(capability, WrapperCapability) and method is getattr(WrapperCapability, name):
        return _has_hook(capability.wrapped, [name])
    if isinstance(capability, Hooks) and method is getattr(Hooks, name):
        return bool(capability._registry.get(name))
    if method.__module__.startswith("pydantic_ai.") and name in _HARMLESS_IF_BUILT_IN:
        return False
    is_ours = method.__module__.startswith(f"{__package__}.")
    return not is_ours and method not in (getattr(AbstractCapability, name), getattr(Instrumentation, name))
