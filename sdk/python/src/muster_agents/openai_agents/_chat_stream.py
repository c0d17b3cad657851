"""Observes the chunks of a chat completion, because the SDK does not pass on their finish reason and early
usage.

Every chat model passes its chunks to the same function of the SDK, so this module wraps that function. This
also covers LiteLLM's models, and models inside an application's own model class. Outside a recorded request,
the wrapper changes nothing.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from agents.models.chatcmpl_helpers import ChatCmplHelpers
from agents.models.chatcmpl_stream_handler import ChatCmplStreamHandler

from .._frameworks.model_usage import ModelUsage, openai_usage
from .._shared.context_vars import set_within


class ObservedResponse:
    """The usage and finish reason that a model has sent for a request so far."""

    # This is reset to None once the usage has been reported.
    usage: ModelUsage | None = None
    finish_reason: str | None = None
    # Whether the response has begun, but its last event has not arrived.
    is_unfinished = False

    def __init__(self) -> None:
        # The pieces of the response's text and arguments.
        self.deltas: list[str | None] = []

    def update(self, usage: ModelUsage | None) -> None:
        self.usage = usage or self.usage


_current: ContextVar[ObservedResponse | None] = ContextVar("muster_observed_request", default=None)
_handle_stream = vars(ChatCmplStreamHandler)["handle_stream"].__func__
_content_filter_refusal = ChatCmplHelpers.content_filter_refusal


@contextmanager
def observing() -> Iterator[ObservedResponse]:
    observed = ObservedResponse()
    with set_within(_current, observed):
        yield observed


async def _chunks(stream: AsyncIterator[Any], observed: ObservedResponse) -> AsyncIterator[Any]:
    async for chunk in stream:
        observed.update(openai_usage(getattr(chunk, "usage", None)))
        if chunk.choices:
            observed.finish_reason = chunk.choices[0].finish_reason or observed.finish_reason
        yield chunk


def _handle_observed_stream(cls: Any, response: Any, stream: Any, *args: Any, **options: Any) -> Any:
    if observed := _current.get():
        # Require a finish reason from every server, so that a stream that breaks off is an error. By default,
        # the SDK requires one only from OpenAI's own servers.
        stream = _chunks(stream, observed)
        options = {**options, "require_finish_reason": True}
    return _handle_stream(cls, response, stream, *args, **options)


def _observe_finish_reason(finish_reason: str | None, **options: Any) -> str | None:
    """This is the only function to which the SDK passes the finish reason of a response that is not streamed."""
    if observed := _current.get():
        observed.finish_reason = finish_reason or observed.finish_reason
    return _content_filter_refusal(finish_reason, **options)


ChatCmplHelpers.content_filter_refusal = staticmethod(_observe_finish_reason)  # type: ignore[method-assign]
ChatCmplStreamHandler.handle_stream = classmethod(_handle_observed_stream)  # type: ignore[method-assign,assignment]
