"""Records a provider's compaction of the history as a step, and counts its usage.

A replay then continues from the same summary, and does not pay for another one.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any

from pydantic_ai import ModelResponse, RunContext
from pydantic_ai.capabilities import AbstractCapability, CompactionRequest, CompactionResult
from pydantic_ai.models import Model, ModelRequestContext
from pydantic_ai.models.wrapper import WrapperModel

from .._frameworks.model_usage import current_meter
from .._operations.meters import uninterrupted
from ._steps import RESPONSE, StepResult, Steps
from ._usage import report_request

_STEP_NAME = "compaction"


@dataclass
class RecordCompaction(AbstractCapability[Any]):
    steps: Steps

    async def before_run(self, ctx: RunContext[Any]) -> None:
        # pydantic-ai does not apply `get_wrapper_model` to the model that compacts, and has no hook around a
        # compaction. The root's method is therefore replaced. Each run has its own root, which includes this object.
        root = ctx.root_capability
        assert root
        compact = root._compact_history_for

        async def with_recorded_model(
            context: RunContext[Any], request: CompactionRequest
        ) -> CompactionResult | None:
            conversation = request.conversation_request
            recorded = replace(conversation, model=_CompactingModel(conversation.model, self.steps))
            return await compact(context, replace(request, conversation_request=recorded))

        vars(root)["_compact_history_for"] = with_recorded_model


class _CompactingModel(WrapperModel):
    def __init__(self, model: Model, steps: Steps) -> None:
        super().__init__(model)
        self._steps = steps

    async def compact_messages(
        self, request_context: ModelRequestContext, *, instructions: str | None = None
    ) -> ModelResponse:
        meter = current_meter.get()

        async def compact(acquire: Callable[[], Awaitable[None]]) -> ModelResponse:
            await acquire()
            response = await self.wrapped.compact_messages(request_context, instructions=instructions)
            await uninterrupted(report_request(self.wrapped, request_context.messages, response, None, None))
            return response

        async def send_request() -> StepResult:
            return {"response": RESPONSE.dump(await compact(meter.acquire))}

        if self._steps.has_old_records and self._steps.was_replayed_without(_STEP_NAME):
            return await compact(meter.acquire_mid_step)

        recorded = await self._steps.run(_STEP_NAME, send_request)
        response: ModelResponse = RESPONSE.load(recorded["response"])
        return response
