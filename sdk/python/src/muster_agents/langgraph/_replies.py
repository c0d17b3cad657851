"""Checks that a streamed model reply is complete.

The check is needed because LangChain accepts a stream that breaks off, and silently completes the JSON of a
truncated tool call.

This module also decides whether a model error should be retried. `make_fatal` marks an error so that the task
fails without a retry.
"""

import json
from collections import deque

from langchain_core import exceptions
from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage, ToolCallChunk
from langchain_core.messages.tool import invalid_tool_call, tool_call_chunk

from .._frameworks.provider_errors import NO_FINISH_REASON, causes_of, decide_retry, is_permanent
from .._shared.errors import Retry, library_fatal, make_fatal

# These providers end each response with a finish reason. Test models and custom classes may send none.
_PROVIDERS = frozenset(
    {"anthropic", "bedrock_converse", "deepseek", "fireworks", "google_genai", "google_vertexai"}
    | {"groq", "mistralai", "ollama", "openai", "openrouter", "xai"}
)
_REASON_FIELDS = ("normalized_finish_reason", "finish_reason", "stop_reason", "stopReason", "done_reason")
_TRUNCATION_REASONS = ("length", "content_filter", "refusal")
# The errors for structured output that cannot be parsed. They are listed by name, because some of their
# packages are optional.
_OUTPUT_ERRORS = (
    "JSONDecodeError",
    "OutputParserException",
    "StructuredOutputValidationError",
    "ValidationError",
)
# Only this many errors are remembered. That is enough, because the error that ends a graph is one of the
# latest.
_MODEL_ERRORS_MAX = 64
_TRUNCATED_CALL_MESSAGE = (
    "the model's response was cut off before the arguments of this tool call were complete"
)
# Older versions of LangChain lack this class.
_IncompleteStream: type[Exception] = getattr(exceptions, "IncompleteStreamError", ConnectionError)


def finish_reason_of(message: BaseMessage) -> str | None:
    metadata = message.response_metadata
    reason = next((str(metadata[name]).lower() for name in _REASON_FIELDS if metadata.get(name)), None)
    reason = reason or {"completed": "stop", "incomplete": "length"}.get(str(metadata.get("status")))
    return "length" if reason == "max_tokens" else reason


def is_from_cache(message: BaseMessage) -> bool:
    """Returns whether a reply comes from LangChain's cache, which marks it with a cost of zero."""
    return (getattr(message, "usage_metadata", None) or {}).get("total_cost") == 0


class ReplyCheck:
    def __init__(self) -> None:
        self._needs_reason = False
        self._has_reason = False
        self._call_chunks: list[AIMessageChunk] = []

    def add_chunk(self, chunk: BaseMessage) -> None:
        self._needs_reason |= chunk.response_metadata.get("model_provider") in _PROVIDERS
        self._has_reason |= bool(finish_reason_of(chunk))
        if isinstance(chunk, AIMessageChunk):
            if chunk.tool_call_chunks:
                self._call_chunks.append(chunk)
            # This chunk is the end marker that LangChain appends itself. Check the finish reason now, because
            # an error raised here keeps an incomplete reply out of the model's cache.
            if chunk.chunk_position == "last" and not chunk.response_metadata:
                self._require_reason()

    def finish(self, reply: AIMessage) -> None:
        """Moves truncated calls to `invalid_tool_calls`, which is where a request without streaming would put them."""
        self._require_reason()
        for truncated in self._truncated_calls(reply):
            complete_calls = [
                call
                for call in reply.tool_calls
                if (call["id"], call["name"]) != (truncated["id"], truncated["name"])
            ]
            if len(complete_calls) == len(reply.tool_calls):
                continue
            if isinstance(reply, AIMessageChunk):
                # The node has merged the chunks itself, so it has its own copy of the truncated call. That
                # copy cannot be corrected from here, so fail instead.
                raise library_fatal(f"{truncated['name']} was not run, because {_TRUNCATED_CALL_MESSAGE}")
            reply.tool_calls = complete_calls
            reply.invalid_tool_calls.append(
                invalid_tool_call(
                    name=truncated["name"],
                    args=truncated["args"],
                    id=truncated["id"],
                    error=_TRUNCATED_CALL_MESSAGE,
                )
            )

    def _require_reason(self) -> None:
        if self._needs_reason and not self._has_reason:
            raise _IncompleteStream(NO_FINISH_REASON)

    def _truncated_calls(self, reply: AIMessage) -> list[ToolCallChunk]:
        calls = (AIMessageChunk(content="") + self._call_chunks).tool_call_chunks if self._call_chunks else []
        truncated = [call for call in calls if call["args"] and not _is_json(call["args"])]
        if reply.tool_calls and finish_reason_of(reply) in _TRUNCATION_REASONS:
            last = reply.tool_calls[-1]
            # When LangChain caches a truncated call, it stores the JSON with the missing end filled in. There
            # is then no way to tell whether the call was complete, so treat the last call of a cached reply
            # as truncated.
            if not last["args"] or is_from_cache(reply):
                truncated.append(tool_call_chunk(name=last["name"], args="", id=last["id"]))
        return truncated


class ModelFailures:
    """Tracks model errors, to tell whether the error that ends a graph came from a model or from a node's code."""

    def __init__(self) -> None:
        self.errors: deque[Exception] = deque(maxlen=_MODEL_ERRORS_MAX)
        self.last_reason: str | None = None

    def decide_retry(self, error: Exception) -> None:
        is_output_error = any(type(cause).__name__ in _OUTPUT_ERRORS for cause in causes_of(error))
        is_refusal = isinstance(error, getattr(exceptions, "ModelRefusalError", ()))
        is_truncated_output = is_output_error and self.last_reason in _TRUNCATION_REASONS
        if is_refusal or (is_truncated_output and not isinstance(error, Retry)):
            make_fatal(error)
        # If all models of `with_fallbacks` fail, LangChain raises the first model's error. That error may be
        # permanent although the last model's error was temporary. The task should then be retried, so this
        # condition excludes that case.
        elif self.errors and (is_permanent(self.errors[-1]) or not is_permanent(error)):
            decide_retry(error, lambda cause: cause in self.errors)


def _is_json(text: str) -> bool:
    try:
        json.loads(text, strict=False)
    except ValueError:
        return False
    return True
