"""Checks how a provider's stream has ended, and reads the usage that pydantic-ai drops."""

import re
from copy import deepcopy
from typing import Any

from pydantic_ai import ModelResponse, RequestUsage, ToolCallPart
from pydantic_ai.exceptions import ModelConnectionError
from pydantic_ai.models import StreamedResponse

from .._frameworks.provider_errors import NO_FINISH_REASON
from .._frameworks.response_parts import TRUNCATED_ARGUMENTS

# These providers end each response with a finish reason. Test models and custom classes may send none.
_PROVIDERS = re.compile(
    r"pydantic_ai\.models\.(anthropic|bedrock|cohere|google|groq|huggingface|mistral|openai|xai)\b"
)


class WatchedStream:
    def __init__(self, events: StreamedResponse) -> None:
        self.events = events
        # Some OpenAI-compatible servers bill reasoning tokens that only this total includes.
        self.total_tokens: int | None = None
        self._usage: RequestUsage | None = None
        self._repeats_totals = False
        if map_usage := getattr(events, "_map_usage", None):
            vars(events)["_map_usage"] = lambda chunk, *args, **kwargs: self._observe_usage(
                chunk, map_usage(chunk, *args, **kwargs)
            )

    def _observe_usage(self, chunk: Any, usage: RequestUsage) -> RequestUsage:
        if reported := getattr(chunk, "usage", None):
            self._repeats_totals = bool(self._usage and self._usage.input_tokens == usage.input_tokens > 0)
            self._usage = deepcopy(usage)
            self.total_tokens = getattr(reported, "total_tokens", None)
        return usage

    def response(self) -> ModelResponse:
        """Returns the response so far."""
        response = self.events.get()
        # Some servers repeat the running totals in each chunk, which pydantic-ai would add up.
        if self._usage and self._repeats_totals:
            response.usage = self._usage
        return response

    def finished_response(self) -> ModelResponse:
        response = self.response()
        classes = [cls for cls in type(self.events).__mro__ if _PROVIDERS.match(cls.__module__)]
        if any(cls.__name__ == "OpenAIStreamedResponse" for cls in classes):
            # This class invents a `finish_reason` if the server has sent none. Read its private flag to learn
            # whether the server really sent one.
            has_reason = getattr(
                self.events, "_has_finish_reason", response.finish_reason == "content_filter"
            )
        else:
            has_reason = bool(response.finish_reason) or response.state == "suspended"

        if classes and not has_reason and "finish_reason" not in (response.provider_details or {}):
            raise ModelConnectionError(self.events.model_name, NO_FINISH_REASON, phase="read")
        return response


def invalidate_truncated_call(response: ModelResponse) -> None:
    last = response.parts[-1] if response.parts else None
    if response.finish_reason in ("length", "content_filter") and isinstance(last, ToolCallPart):
        # Empty arguments would run the tool with its defaults, so replace them with invalid JSON.
        last.args = last.args or TRUNCATED_ARGUMENTS
