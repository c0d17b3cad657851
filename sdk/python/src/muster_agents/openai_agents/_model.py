"""Wraps a model of the OpenAI Agents SDK, so that each request is recorded as a step.

The step waits until the rate limits allow a request, streams the response to the task's output, and reports
the tokens used. A replay returns the recorded response instead.

If a guardrail may still reject the response's text, the text is held back (*withheld*) instead of streamed.
"""

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from agents import (
    ItemHelpers,
    Model,
    ModelProvider,
    ModelResponse,
    ModelRetryAdvice,
    ModelRetryAdviceRequest,
    ModelRetryNormalizedError,
    ModelSettings,
)
from agents.items import TResponseStreamEvent
from agents.models.fake_id import normalize_response_id
from agents.usage import _extract_raw_usage_snapshot, deserialize_usage, serialize_usage
from openai.types.responses import Response

from .._frameworks.model_usage import current_meter, estimated_usage, openai_usage
from .._frameworks.provider_errors import NO_FINISH_REASON
from .._frameworks.response_parts import TRUNCATED_ARGUMENTS, Phases, finish_parts
from .._shared.parts import WorkerPart
from .._shared.values import Object, without_none
from ._chat_stream import ObservedResponse, observing
from ._steps import Steps
from ._usage import model_name_of, report_response
from ._view import View, citations_in


class RecordedProvider(ModelProvider):
    def __init__(self, provider: ModelProvider, steps: Steps, view: View) -> None:
        self._provider = provider
        self._steps = steps
        self._view = view

    def get_model(self, model_name: str | None) -> Model:
        return RecordedModel(self._provider.get_model(model_name), self._steps, self._view, model_name)


class RecordedModel(Model):
    counts_requests = True

    def __init__(self, model: Model, steps: Steps, view: View, name: str | None = None) -> None:
        self._name = name or model_name_of(model)
        self._model = model
        self._steps = steps
        self._view = view
        # Whether the last request has streamed some of its answer.
        self._has_written = False

    def __getattr__(self, name: str) -> Any:
        # `copy` looks up methods before `_model` is set. Plain `self._model` would then recurse forever.
        return getattr(object.__getattribute__(self, "_model"), name)

    def get_default_model_settings(self) -> ModelSettings | None:
        return self._model.get_default_model_settings()

    def _get_request_settings(self, *args: Any, **kwargs: Any) -> ModelSettings:
        return self._model._get_request_settings(*args, **kwargs)

    async def _cleanup_on_run_end(self, owner: object) -> None:
        await self._model._cleanup_on_run_end(owner)

    def get_retry_advice(self, request: ModelRetryAdviceRequest) -> ModelRetryAdvice | None:
        if self._has_written:
            # Half an answer is already in the stream, and only a new attempt of the task can discard it. So
            # tell the SDK not to retry the request.
            return ModelRetryAdvice(normalized=ModelRetryNormalizedError(is_abort=True))
        return self._model.get_retry_advice(request)

    def stream_response(self, *args: Any, **kwargs: Any) -> AsyncIterator[TResponseStreamEvent]:
        return self._model.stream_response(*args, **kwargs)

    async def get_response(self, *args: Any, **request: Any) -> ModelResponse:
        view = self._view
        self._has_written = False
        await view.show_open_results(request["input"])
        send = self._request_hidden if view.is_hidden else self._request_streamed
        recorded = await self._steps.run("model", lambda: self._metered(send, request))
        view.withheld_text = recorded.get("withheld", "")
        view.withheld_parts = recorded.get("withheld_parts", [])
        view.open_calls.update(recorded.get("shown", ()))
        usage = recorded.get("usage") or {}
        return ModelResponse(
            Response.construct(output=recorded["output"]).output,
            deserialize_usage({"requests": 1, **usage}),
            normalize_response_id(recorded.get("id")),
            recorded.get("request_id"),
            recorded.get("raw_usage"),
        )

    async def _metered(
        self, send: Callable[[Object, ObservedResponse], Awaitable[Object]], request: Object
    ) -> Object:
        meter = current_meter.get()
        await meter.acquire()
        try:
            with observing() as observed:
                return await send(request, observed)
        except (Exception, asyncio.CancelledError) as error:
            # The SDK's error has the usage of a response that failed or reached its token limit.
            final_usage = openai_usage(getattr(error, "_terminal_usage", None))
            observed.update(final_usage)
            if observed.is_unfinished and not final_usage:
                prompt = [request["system_instructions"], request["input"]]
                observed.usage = estimated_usage(observed.usage, prompt, observed.deltas)
            await meter.report(self._name, observed.usage)
            raise

    async def _request_hidden(self, request: Object, observed: ObservedResponse) -> Object:
        response = await self._model.get_response(**request)
        await report_response(current_meter.get(), self._name, openai_usage(response.usage))
        if not any(item.type == "function_call" for item in response.output):
            current_meter.get().check_finish_reason(observed.finish_reason)
        return without_none(
            id=response.response_id,
            output=_dumped(response.output),
            usage=serialize_usage(response.usage),
            request_id=response.request_id,
            raw_usage=response.raw_usage,
        )

    async def _request_streamed(self, request: Object, observed: ObservedResponse) -> Object:
        view = self._view
        # The previous response's text may have been held back, in case a guardrail rejected it as the final
        # answer. The run has continued, so that text was not the final answer. Write it now.
        await self._write([{"type": "text", "text": view.withheld_text}, *view.withheld_parts])
        response, items = await self._read_stream(request, observed)
        billed = observed.usage
        observed.usage = None
        await report_response(current_meter.get(), self._name, billed)

        output = _dumped(items)
        finish_markers = finish_parts(observed.finish_reason)
        calls = [item for item in output if item["type"] == "function_call"]
        # The response was cut off before the last call's arguments arrived. Replace the empty arguments with
        # invalid ones, so that the tool does not run with its defaults.
        if finish_markers and calls and calls[-1].get("arguments", "") in ("", "{}"):
            calls[-1]["arguments"] = TRUNCATED_ARGUMENTS
        if not calls:
            current_meter.get().check_finish_reason(observed.finish_reason)

        withheld = "".join(ItemHelpers.extract_text(item) or "" for item in items) if view.may_reject else ""
        parts = citations_in(output) + ([] if calls else finish_markers)
        if calls or not withheld:
            await self._write([{"type": "text", "text": withheld}, *parts])
            withheld = ""
            parts = []

        usage = response.usage and response.usage.model_dump(mode="json", exclude_none=True)
        raw_usage = None
        if request["model_settings"].preserve_raw_usage:
            raw_usage = _extract_raw_usage_snapshot(response)

        return without_none(
            id=response.id,
            output=output,
            usage=usage,
            request_id=getattr(response, "_request_id", None),
            raw_usage=raw_usage,
            withheld=withheld or None,
            withheld_parts=parts or None,
            shown=await view.show_output(output, request["tools"]) or None,
        )

    async def _read_stream(self, request: Object, observed: ObservedResponse) -> tuple[Response, list[Any]]:
        """Streams text and reasoning as they arrive. Returns the response and its items."""
        response = None
        items = []
        phases = Phases()

        async for event in self._open_stream(request):
            observed.is_unfinished = response is None and event.type != "response.completed"
            # Use the event's usage only as a fallback. For a chat completion, the usage was already read from
            # the raw chunks, which have more details.
            if not (observed.finish_reason and observed.usage):
                observed.update(openai_usage(getattr(getattr(event, "response", None), "usage", None)))
            observed.deltas.append(getattr(event, "delta", None))
            if event.type == "response.output_item.added":
                phases.begin(event.output_index, getattr(event.item, "phase", None))
            elif event.type == "response.output_text.delta" and not self._view.may_reject:
                await self._write(phases.text(getattr(event, "output_index", None), event.delta))
            elif event.type == "response.reasoning_summary_text.delta":
                await self._write([{"type": "reasoning", "text": event.delta}])
            elif event.type == "response.output_item.done":
                items.append(event.item)
            elif event.type == "response.completed":
                response = event.response

        if not response:
            raise RuntimeError(NO_FINISH_REASON)
        # Some servers leave `output` empty in the final response. Use the items that were streamed in that
        # case.
        return response, response.output or items

    def _open_stream(self, request: Object) -> AsyncIterator[TResponseStreamEvent]:
        """Starts the model's stream.

        The standard arguments are passed by position, as the SDK does, because a model may name them
        differently.
        """
        settings: ModelSettings = request["model_settings"]
        # The SDK asks only OpenAI's own servers for the usage of a stream.
        if settings.include_usage is None:
            request = {**request, "model_settings": dataclasses.replace(settings, include_usage=True)}

        names = (
            "system_instructions",
            "input",
            "model_settings",
            "tools",
            "output_schema",
            "handoffs",
            "tracing",
        )
        others = {name: value for name, value in request.items() if name not in names}
        return self._model.stream_response(*(request[name] for name in names), **others)

    async def _write(self, parts: list[WorkerPart]) -> None:
        for part in parts:
            if part.get("text") != "":
                self._has_written = True
                await self._steps.task.part(part)


def _dumped(items: list[Any]) -> list[Object]:
    return [item.model_dump(mode="json", by_alias=True, exclude_unset=True) for item in items]
