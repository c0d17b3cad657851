"""Counts the requests that a framework sends to its models, with their tokens and their cost."""

import functools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from .._attempt.attempt import Attempt, log
from .._operations import meters
from .._shared.class_paths import pin_class_paths
from .._shared.errors import Fatal
from .._shared.options import Amount


@dataclass(frozen=True)
class ModelUsage:
    """What a model has stated about a request. A count that it has not stated is 0."""

    input_tokens: int
    output_tokens: int


Cost = Callable[[str | None, ModelUsage], Amount | None]
"""Gives the cost of a request from the model's name and its usage."""


@dataclass(frozen=True)
class ModelMeter:
    attempt: Attempt
    cost: Cost | None

    async def acquire(self) -> None:
        """First in the step of a request."""
        await meters.acquire(self.attempt, {"requests": 1})

    async def acquire_in_place(self) -> None:
        """For a request in the middle of a step or a node."""
        await meters.acquire_in_place(self.attempt, {"requests": 1})

    async def report(self, model: str | None, usage: ModelUsage | None, requests: int = 0) -> None:
        """`requests` are those that were sent without being acquired."""
        amounts: dict[str, Amount | None] = {"requests": requests or None}
        if usage:
            amounts["input_tokens"] = usage.input_tokens or None
            amounts["output_tokens"] = usage.output_tokens or None
            amounts["tokens"] = usage.input_tokens + usage.output_tokens
            try:
                amounts["cost"] = self._cost_of(model, usage)
            except Exception as error:
                # A framework might swallow the error, or pay for the request again.
                await meters.count(self.attempt, amounts)
                self.attempt.fail_with(Fatal(f"`cost` has failed for the model {model!r}: {error!r}"))
                return
        await meters.count(self.attempt, amounts)

    def _cost_of(self, model: str | None, usage: ModelUsage) -> Amount | None:
        amount = self.cost(model, usage) if self.cost else None
        if amount is not None and not 0 <= float(str(amount)) < math.inf:
            raise ValueError(f"{amount!r} is no amount")
        return amount


# Of the innermost `run` that the caller is in.
current_meter: ContextVar[ModelMeter] = ContextVar("muster_model_meter")


@contextmanager
def metering(attempt: Attempt, cost: Cost | None) -> Iterator[None]:
    """Around a run. Without its own `cost`, it has that of the run around it."""
    outer = current_meter.get(None)
    token = current_meter.set(ModelMeter(attempt, cost or (outer.cost if outer else None)))
    try:
        yield
    finally:
        current_meter.reset(token)


def stated_usage(input_tokens: int | None, output_tokens: int | None) -> ModelUsage | None:
    """The frameworks have zeros where a model has stated nothing."""
    return ModelUsage(input_tokens or 0, output_tokens or 0) if input_tokens or output_tokens else None


@functools.cache
def warn_of_unstated_usage(model: str | None) -> None:
    log.warning("the model %r states no usage, so no budget sees its tokens or their cost", model)


pin_class_paths(__name__, "muster_agents._model_usage")
