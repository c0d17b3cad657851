"""Follows the chunks of a chat completion, whose finish reason and early usage the SDK does not pass on.

All chat models hand their chunks to one function of the SDK, also LiteLLM's and those inside an application's own
model class. So that function is wrapped. Outside a recorded request it is unchanged.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from agents.models.chatcmpl_stream_handler import ChatCmplStreamHandler

from .._frameworks.model_usage import ModelUsage, openai_usage


class Observed:
    """What a model has stated about a request so far."""

    # None once it is reported.
    usage: ModelUsage | None = None
    finish_reason: str | None = None

    def update(self, usage: ModelUsage | None) -> None:
        self.usage = usage or self.usage


_current: ContextVar[Observed | None] = ContextVar("muster_observed_request", default=None)
_handle_stream = vars(ChatCmplStreamHandler)["handle_stream"].__func__


@contextmanager
def observing() -> Iterator[Observed]:
    token = _current.set(observed := Observed())
    try:
        yield observed
    finally:
        # The garbage collector closes an abandoned coroutine in another context.
        with suppress(ValueError):
            _current.reset(token)


async def _chunks(stream: AsyncIterator[Any], observed: Observed) -> AsyncIterator[Any]:
    async for chunk in stream:
        observed.update(openai_usage(getattr(chunk, "usage", None)))
        if chunk.choices:
            observed.finish_reason = chunk.choices[0].finish_reason or observed.finish_reason
        yield chunk


def _handle_observed_stream(cls: Any, response: Any, stream: Any, *args: Any, **options: Any) -> Any:
    if observed := _current.get():
        # The SDK itself demands a finish reason only of OpenAI's own servers.
        stream, options = _chunks(stream, observed), {**options, "require_finish_reason": True}
    return _handle_stream(cls, response, stream, *args, **options)


ChatCmplStreamHandler.handle_stream = classmethod(_handle_observed_stream)  # type: ignore[method-assign,assignment]
