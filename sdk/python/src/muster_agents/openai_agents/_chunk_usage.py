"""Reads the usage in a chat completion's chunks, which the SDK passes on only when the response is complete."""

from collections.abc import AsyncIterator, Callable
from typing import Any

from agents import Model, OpenAIChatCompletionsModel

from .._frameworks.model_usage import ModelUsage, stated_usage

Listener = Callable[[ModelUsage | None], None]


class _ObservedStream:
    def __init__(self, stream: Any, listener: Listener) -> None:
        self._stream = stream
        self._listener = listener

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def __aiter__(self) -> AsyncIterator[Any]:
        async for chunk in self._stream:
            if usage := getattr(chunk, "usage", None):
                self._listener(stated_usage(usage.prompt_tokens, usage.completion_tokens))
            yield chunk


class _ObservedModel(OpenAIChatCompletionsModel):
    """Serves one request. It shares all attributes but the listener with the model, which other tasks also use."""

    __slots__ = ("_listener",)

    def __init__(self, model: Model, listener: Listener) -> None:
        self.__dict__ = model.__dict__
        self._listener = listener

    async def _fetch_response(self, *args: Any, **kwargs: Any) -> Any:
        match fetched := await super()._fetch_response(*args, **kwargs):
            case (response, stream):
                return response, _ObservedStream(stream, self._listener)
        return fetched


def observing_usage(model: Model, listener: Listener) -> Model:
    """Other classes are returned unchanged. That includes subclasses, whose own methods would be lost."""
    return _ObservedModel(model, listener) if type(model) is OpenAIChatCompletionsModel else model
