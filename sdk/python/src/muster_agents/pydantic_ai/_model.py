"""Records each request to a pydantic-ai model as a step.

The step waits until the rate limits allow a request, writes the response to the task's output stream, and
reports the tokens used. A replay returns the recorded response instead of asking the model again.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from pydantic_ai import ModelMessage, ModelResponse, RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.models import CompletedStreamedResponse, Model, ModelRequestParameters, StreamedResponse
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.settings import ModelSettings

from .._frameworks.model_usage import current_meter
from .._frameworks.response_parts import Phases
from .._operations.meters import uninterrupted
from ._steps import RESPONSE, StepResult, Steps
from ._streams import WatchedStream, invalidate_truncated_call
from ._usage import report_request
from ._view import View


@dataclass
class RecordModel(AbstractCapability[Any]):
    steps: Steps
    view: View
    counts_requests = True

    def get_ordering(self) -> CapabilityOrdering:
        # This puts the wrappers of all other capabilities inside the step.
        return CapabilityOrdering(position="outermost")

    def get_wrapper_model(self, model: Model) -> Model:
        return _RecordedModel(model, self.steps, self.view)

    async def before_run(self, ctx: RunContext[Any]) -> None:
        self.view.inspect_hooks(ctx.root_capability)


def _can_stream(model: Model, is_retry: bool) -> bool:
    """Returns whether a streamed request gives the same response as an ordinary request."""
    if isinstance(model, FallbackModel):
        # A `FallbackModel` does not validate a streamed response, so do not stream if it has validation
        # rules. It also cannot fall back if a stream breaks off, so do not stream on a retry either.
        validates_responses = any(
            rule for name, rule in vars(model._predicates).items() if name != "exception_handlers"
        )
        return not (validates_responses or is_retry) and all(
            _can_stream(fallback, is_retry) for fallback in model.models
        )
    if isinstance(model, FunctionModel):
        return model.stream_function is not None

    if isinstance(model, WrapperModel):
        wraps_request = type(model).request is not WrapperModel.request
        wraps_stream = type(model).request_stream is not WrapperModel.request_stream
        return (wraps_stream or not wraps_request) and _can_stream(model.wrapped, is_retry)
    return type(model).request_stream is not Model.request_stream


class _RecordedModel(WrapperModel):
    def __init__(self, model: Model, steps: Steps, view: View) -> None:
        super().__init__(model)
        self._steps = steps
        self._view = view

    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        return await self._recorded(messages, model_settings, model_request_parameters, None)

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,
    ) -> AsyncIterator[StreamedResponse]:
        """Replays the recorded response as events, so the agent's event handlers get the same events in a replay."""
        response = await self._recorded(messages, model_settings, model_request_parameters, run_context)
        _, prepared = self.wrapped.prepare_request(model_settings, model_request_parameters)
        yield CompletedStreamedResponse(response, model_request_parameters=prepared, replay_events=True)

    async def _recorded(
        self,
        messages: list[ModelMessage],
        settings: ModelSettings | None,
        parameters: ModelRequestParameters,
        context: RunContext[Any] | None,
    ) -> ModelResponse:
        view = self._view
        tools = [*parameters.function_tools, *parameters.output_tools]

        def known_called_tools(response: ModelResponse) -> list[str]:
            return sorted({call.tool_name for call in response.tool_calls} & {tool.name for tool in tools})

        async def send_request() -> StepResult:
            await current_meter.get().acquire()
            is_streamed = _can_stream(self.wrapped, is_retry=self._steps.task._attempt.scope().tries > 1)
            stream: WatchedStream | None = None

            async def report(response: ModelResponse | None, error: BaseException | None) -> None:
                total = stream.total_tokens if stream else None
                await uninterrupted(report_request(self.wrapped, messages, response, total, error))

            try:
                if is_streamed:
                    async with self.wrapped.request_stream(messages, settings, parameters, context) as events:
                        stream = WatchedStream(events)
                        phases = Phases()
                        async for event in events:
                            await view.write_event(event, phases)
                    response = stream.finished_response()
                else:
                    response = await self.wrapped.request(messages, settings, parameters)
            except (Exception, asyncio.CancelledError) as error:
                await report(stream.response() if stream else None, error)
                raise

            await report(response, None)
            invalidate_truncated_call(response)
            shown = await view.write_from_model(response, tools, is_streamed)
            return {
                "response": RESPONSE.dump(response),
                "shown": shown,
                "tools": known_called_tools(response),
            }

        recorded = await self._steps.request(send_request)
        response: ModelResponse = RESPONSE.load(recorded["response"])

        # Fail if the agent's tools have changed since the response was recorded. Otherwise, the replay could
        # treat a tool as unknown although that tool has already run. It could also run a tool that was never
        # offered to the model.
        if "tools" in recorded and (names := set(recorded["tools"]) ^ set(known_called_tools(response))):
            self._steps.diverge(
                f"the model called the tool {min(names)!r} in an earlier attempt. The agent's tools have changed"
                " since then, so the call cannot be replayed. Give the agent the same tools in every attempt"
            )

        if response.finish_reason == "length":
            # The response reached the token limit, and a new response would reach the same limit. So if the
            # agent rejects this response, a retry should not ask the model again.
            self._steps.mark_unrepeatable()
        view.is_response_shown = recorded["shown"]
        if recorded["shown"]:
            view.mark_calls_shown(response, tools)
        return response
