"""A model of the OpenAI Agents SDK whose requests are steps."""

import asyncio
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

from .._frameworks.model_usage import ModelUsage, current_meter
from .._shared.values import Object, without_none
from ._chunk_usage import observing_usage
from ._steps import Steps
from ._usage import name_of, report_response, usage_of
from ._view import View


class _Unreported:
    """The usage that a model has stated so far about a request, until that is reported."""

    usage: ModelUsage | None = None

    def update(self, usage: ModelUsage | None) -> None:
        self.usage = usage or self.usage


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
        self._name = name or name_of(model)
        self._model = model
        self._steps = steps
        self._view = view
        # Whether the last request has streamed some of its answer.
        self._has_written = False

    def __getattr__(self, name: str) -> Any:
        # `copy` looks for methods before the object has attributes.
        return getattr(object.__getattribute__(self, "_model"), name)

    def get_default_model_settings(self) -> ModelSettings | None:
        return self._model.get_default_model_settings()

    def _get_request_settings(self, *args: Any, **kwargs: Any) -> ModelSettings:
        return self._model._get_request_settings(*args, **kwargs)

    async def _cleanup_on_run_end(self, owner: object) -> None:
        await self._model._cleanup_on_run_end(owner)

    def get_retry_advice(self, request: ModelRetryAdviceRequest) -> ModelRetryAdvice | None:
        if self._has_written:
            # Only the task's next try can take half an answer back.
            return ModelRetryAdvice(normalized=ModelRetryNormalizedError(is_abort=True))
        return self._model.get_retry_advice(request)

    def stream_response(self, *args: Any, **kwargs: Any) -> AsyncIterator[TResponseStreamEvent]:
        return self._model.stream_response(*args, **kwargs)

    async def get_response(self, *args: Any, **request: Any) -> ModelResponse:
        view = self._view
        self._has_written = False
        await view.show_open_results(request["input"])
        ask = self._ask if view.is_hidden else self._stream
        recorded = await self._steps.run("model", lambda: self._counted(ask, request))
        view.withheld_text = recorded.get("withheld", "")
        view.open_calls.update(recorded.get("shown", ()))
        usage = recorded.get("usage") or {}
        return ModelResponse(
            Response.construct(output=recorded["output"]).output,
            deserialize_usage({"requests": 1, **usage}),
            normalize_response_id(recorded.get("id")),
            recorded.get("request_id"),
            recorded.get("raw_usage"),
        )

    async def _counted(
        self, ask: Callable[[Object, _Unreported], Awaitable[Object]], request: Object
    ) -> Object:
        meter = current_meter.get()
        await meter.acquire()
        unreported = _Unreported()
        try:
            return await ask(request, unreported)
        except (Exception, asyncio.CancelledError) as error:
            # The SDK's error has the usage of a response that failed or reached its token limit.
            unreported.update(usage_of(getattr(error, "_terminal_usage", None)))
            await meter.report(self._name, unreported.usage)
            raise

    async def _ask(self, request: Object, unreported: _Unreported) -> Object:
        response = await self._model.get_response(**request)
        await report_response(current_meter.get(), self._name, response.usage)
        return without_none(
            id=response.response_id,
            output=_dumped(response.output),
            usage=serialize_usage(response.usage),
            request_id=response.request_id,
            raw_usage=response.raw_usage,
        )

    async def _stream(self, request: Object, unreported: _Unreported) -> Object:
        view, task = self._view, self._steps.task
        # The run goes on, so that text was not its answer.
        await self._write(view.withheld_text)
        response, items = None, []
        async for event in self._open_stream(request, unreported):
            unreported.update(usage_of(getattr(getattr(event, "response", None), "usage", None)))
            if event.type == "response.output_text.delta" and not view.may_reject:
                await self._write(event.delta)
            elif event.type == "response.reasoning_summary_text.delta":
                await task.part({"type": "reasoning", "text": event.delta})
            elif event.type == "response.output_item.done":
                items.append(event.item)
            elif event.type == "response.completed":
                response = event.response
        if not response:
            raise RuntimeError("the model's stream ended before its response was complete")
        unreported.usage = None
        await report_response(current_meter.get(), self._name, response.usage)
        # Some servers do not repeat the items at the end.
        items = response.output or items
        withheld = "".join(ItemHelpers.extract_text(item) or "" for item in items) if view.may_reject else ""
        if any(item.type == "function_call" for item in items):
            await self._write(withheld)
            withheld = ""
        output = _dumped(items)
        usage = response.usage and response.usage.model_dump(mode="json", exclude_none=True)
        return without_none(
            id=response.id,
            output=output,
            usage=usage,
            request_id=getattr(response, "_request_id", None),
            raw_usage=_extract_raw_usage_snapshot(response)
            if request["model_settings"].preserve_raw_usage
            else None,
            withheld=withheld or None,
            shown=await view.show_output(output, request["tools"]) or None,
        )

    def _open_stream(self, request: Object, unreported: _Unreported) -> AsyncIterator[TResponseStreamEvent]:
        """The SDK passes these by position when it streams, so a model may have other names for them."""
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
        model = observing_usage(self._model, unreported.update)
        return model.stream_response(*(request[name] for name in names), **others)

    async def _write(self, text: str) -> None:
        self._has_written |= bool(text)
        await self._steps.task.write(text)


def _dumped(items: list[Any]) -> list[Object]:
    return [item.model_dump(mode="json", by_alias=True, exclude_unset=True) for item in items]
