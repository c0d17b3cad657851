"""Passes steering messages, which users send while a task is running, to a pydantic-ai agent.

The messages are fetched in a step before each model request, so a replay adds them to the same request.
"""

from dataclasses import dataclass
from typing import Any

from pydantic_ai import ModelRequestNode, RunContext
from pydantic_ai.capabilities import AbstractCapability

from .._frameworks.steering import STEERING_STEP, SteeringOption, take_steering
from ._steps import Steps


@dataclass
class Steering(AbstractCapability[Any]):
    steps: Steps
    option: SteeringOption

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        """This hook runs before history processors and request hooks, so that they see the message too."""
        if isinstance(node, ModelRequestNode):
            attempt = self.steps.task._attempt
            if text := await self.steps.run(STEERING_STEP, lambda: take_steering(attempt, self.option)):
                # A retry must not send the earlier model requests again. If it did, the model might answer
                # differently, and end the run without ever seeing this message.
                self.steps.mark_unrepeatable()
                ctx.enqueue(text)
        return node
