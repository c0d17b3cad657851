"""Counts the requests that a framework sends to its models, with their tokens and their cost.

Each amount is added to a *meter*, a named counter on the server that rate limits and budgets refer to.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict, dataclass, replace
from typing import Any

from .._attempt.attempt import Attempt
from .._attempt.new_mistakes import fail_if_new
from .._operations import meters
from .._replay.records import FORMAT
from .._shared.class_paths import pin_class_paths
from .._shared.errors import library_fatal
from .._shared.options import Amount
from .blocked_loop import run_beside_loop
from .failures import fail_task, fatal_error
from .response_parts import TRUNCATION_REASONS
from .uncounted_runs import report_uncounted_runs
from .uncounted_usage import fail_if_budget_is_blind, note_missing, store_marks

# The names that OpenAI-compatible servers use for these counts.
CACHED_FIELDS = ("cached_tokens", "prompt_cache_hit_tokens", "cache_read_input_tokens")
CACHE_WRITE_FIELDS = ("cache_write_tokens", "cache_creation_tokens", "cache_creation_input_tokens")

# The usual size of a token, for an estimate.
_BYTES_PER_TOKEN = 4
# A longer word is taken for the content of a file, which providers do not bill as text.
_WORD_CHARS_MAX = 1000


@dataclass(frozen=True)
class ModelUsage:
    """The token counts that a model reported for one request. Counts that the model did not report are 0."""

    input_tokens: int
    output_tokens: int
    cached_tokens: int = 0
    """The part of `input_tokens` that the model provider read from its prompt cache."""
    cache_write_tokens: int = 0
    """The part of `input_tokens` that the model provider wrote to its prompt cache."""
    reasoning_tokens: int = 0
    """The part of `output_tokens` that the model used for reasoning."""


Cost = Callable[[str | None, ModelUsage], Amount | None]
"""A function that receives the model name and the token usage, and returns the cost of the request.

If it returns None although a budget limits the cost, the task fails with `usage_missing` before its next request.
"""


@dataclass(frozen=True)
class ModelMeter:
    attempt: Attempt
    cost: Cost | None
    accepts_truncated: bool

    async def acquire(self) -> None:
        """Waits for capacity for one request. Call this first in the request's step."""
        await report_uncounted_runs()
        await fail_if_budget_is_blind(self.attempt)
        await meters.acquire(self.attempt, {"requests": 1})

    async def acquire_mid_step(self) -> None:
        """Like `acquire`, for a request in the middle of a step or a LangGraph node. Any thread may call this."""
        if self.attempt.is_own_thread():
            await self.acquire_in_current_loop()
        else:
            await run_beside_loop(self.attempt, self.acquire_in_current_loop)

    async def acquire_in_current_loop(self) -> None:
        await fail_if_budget_is_blind(self.attempt)
        await meters.acquire_mid_step(self.attempt, {"requests": 1})

    async def report(self, model: str | None, usage: ModelUsage | None, requests: int = 0) -> None:
        """Reports tokens and cost. `requests` counts the requests that were sent without calling `acquire`."""
        amounts: dict[str, Amount | None] = {"requests": requests or None}
        if usage:
            amounts |= {meter: count or None for meter, count in asdict(usage).items()}
            amounts["tokens"] = usage.input_tokens + usage.output_tokens
            try:
                amounts["cost"] = self._cost_of(model, usage)
            except Exception as error:
                # Fail the task instead of raising the error. A framework might swallow a raised error, or
                # repeat the request and pay for it again.
                await meters.count_usage(self.attempt, amounts)
                self.attempt.fail_with(
                    library_fatal(f"the `cost` function failed for the model {model!r}: {error!r}")
                )
                return
            if amounts["cost"] is None:
                note_missing(self.attempt, "cost")
        await meters.count_usage(self.attempt, amounts)
        await store_marks(self.attempt)

    def note_missing_usage(self, model: str | None) -> None:
        """Call `report` afterwards."""
        self.attempt.warn("usage_missing", model)
        note_missing(self.attempt, "tokens", "cost")

    def check_finish_reason(self, reason: str | None) -> None:
        """Call this for a response that the application receives as if it were complete. Any thread may call it."""
        attempt = self.attempt
        if not reason or reason not in TRUNCATION_REASONS:
            return

        # A person in a conversation sees that the answer is cut off, and can ask for the rest.
        if not self.accepts_truncated and not attempt.task.get("conversation_id"):
            message = (
                f"a model's answer was cut off (finish reason: {reason}). Raise the token limit or shorten the "
                "prompt, and retry the task from the start. To use such an answer, pass `accept_truncated=True` "
                "to run()"
            )
            error = fatal_error(message, "answer_truncated")
            if attempt.replay.records.oldest_format == FORMAT:
                fail_task(attempt, error)
            fail_if_new(attempt, error)
        attempt.warn("answer_truncated")

    def _cost_of(self, model: str | None, usage: ModelUsage) -> Amount | None:
        if not self.cost:
            return None

        amount = self.cost(model, usage)
        if amount is None and self.attempt.has_budget:
            self.attempt.warn("usage_missing", model)
        if amount is not None and not 0 <= float(str(amount)) < math.inf:
            raise ValueError(f"{amount!r} is not a valid amount: return a finite number that is 0 or more")
        return amount


# The meter that counts model usage for the current AI agent run. If runs are nested, this is the meter of the
# innermost run.
current_meter: ContextVar[ModelMeter] = ContextVar("muster_model_meter")


@contextmanager
def metering(attempt: Attempt, cost: Cost | None, accepts_truncated: bool | None) -> Iterator[ModelMeter]:
    """Sets the meter for a run. An option that is None has the value of the enclosing run."""
    outer = current_meter.get(None)
    if not outer or outer.attempt is not attempt:
        outer = ModelMeter(attempt, None, False)
    if accepts_truncated is None:
        accepts_truncated = outer.accepts_truncated
    meter = ModelMeter(attempt, cost or outer.cost, accepts_truncated)
    attempt.after_own_report = store_marks
    token = current_meter.set(meter)
    try:
        yield meter
    finally:
        current_meter.reset(token)


def normalized_usage(
    input: int | None,
    output: int | None,
    *,
    total: int | None,
    cached: int | None,
    cache_write: int | None,
    reasoning: int | None,
) -> ModelUsage | None:
    """Normalizes the reported token counts.

    Returns None if all counts are zero, which is how frameworks report missing usage.
    """
    input = input or 0
    output = output or 0
    reasoning = reasoning or 0

    # Some gateways exclude cached tokens from the input count, as Anthropic does.
    cache_tokens = (cached or 0) + (cache_write or 0)
    if cache_tokens > input:
        input += cache_tokens

    # Some providers bill reasoning tokens but leave them out of the output count. The reported total does
    # include them. So the missing reasoning tokens are the total minus the input and the output.
    if total:
        uncounted_reasoning = max(0, total - input - output)
    elif reasoning > output:
        uncounted_reasoning = reasoning
    else:
        uncounted_reasoning = 0
    usage = ModelUsage(
        input, output + uncounted_reasoning, cached or 0, cache_write or 0, reasoning or uncounted_reasoning
    )
    return usage if usage.input_tokens or usage.output_tokens else None


def openai_usage(reported: Any) -> ModelUsage | None:
    """Parses the usage of a chat completion or of the Responses API, which can be an object or a dict."""

    def field(owner: Any, *names: str) -> Any:
        values = (
            owner.get(name) if isinstance(owner, dict) else getattr(owner, name, None) for name in names
        )
        return next(filter(None, values), None)

    if not reported:
        return None
    input_details = field(reported, "prompt_tokens_details", "input_tokens_details")
    output_details = field(reported, "completion_tokens_details", "output_tokens_details")
    return normalized_usage(
        field(reported, "prompt_tokens", "input_tokens"),
        field(reported, "completion_tokens", "output_tokens"),
        total=field(reported, "total_tokens"),
        cached=field(input_details, *CACHED_FIELDS) or field(reported, *CACHED_FIELDS),
        cache_write=field(input_details, *CACHE_WRITE_FIELDS) or field(reported, *CACHE_WRITE_FIELDS),
        reasoning=field(output_details, "reasoning_tokens") or field(reported, "reasoning_tokens"),
    )


def estimated_usage(reported: ModelUsage | None, prompt: Any, answer: Any) -> ModelUsage:
    """Completes the usage of a response that has broken off. Providers send the final counts only at the end."""
    usage = reported or ModelUsage(0, 0)
    return replace(
        usage,
        input_tokens=usage.input_tokens or math.ceil(_text_bytes(prompt) / _BYTES_PER_TOKEN),
        output_tokens=max(usage.output_tokens, math.ceil(_text_bytes(answer) / _BYTES_PER_TOKEN)),
    )


def _text_bytes(value: Any) -> int:
    """Returns the size of the texts in a framework's messages."""
    if isinstance(value, str):
        is_file = len(value) > _WORD_CHARS_MAX and value.isascii() and " " not in value
        return 0 if is_file else len(value.encode(errors="replace"))
    if isinstance(value, list | tuple):
        return sum(map(_text_bytes, value))
    if isinstance(value, dict):
        return _text_bytes(list(value.values()))

    names = ("parts", "content", "args", "tool_calls", "instructions")
    return sum(_text_bytes(getattr(value, name)) for name in names if hasattr(value, name))


pin_class_paths(__name__, "muster_agents._model_usage")
