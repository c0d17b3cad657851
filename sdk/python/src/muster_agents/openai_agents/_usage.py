"""Counts the requests and tokens of the OpenAI Agents SDK's models.

The counts are reported to the server, which applies rate limits and budgets to them.
"""

from typing import Any

from agents import Agent, Model, ModelResponse, RunConfig, RunHooks
from agents.lifecycle import RunHooksBase

from .._frameworks.model_usage import ModelMeter, ModelUsage, openai_usage
from ._one_step import note_finished_tool


def model_name_of(model: str | Model | None) -> str | None:
    name = getattr(model, "model", model)
    return name if isinstance(name, str) else None


async def report_response(meter: ModelMeter, model: str | None, usage: ModelUsage | None) -> None:
    if not usage:
        meter.note_missing_usage(model)
    await meter.report(model, usage)


class MeteringHooks(RunHooks[Any]):
    """Counts the requests of a run that has no steps, such as `Runner.run` in a guardrail. It wraps the run's hooks."""

    def __init__(self, meter: ModelMeter, hooks: RunHooks[Any] | None, config: object) -> None:
        self._meter = meter
        self._hooks = hooks or RunHooks()
        self._model = config.model if isinstance(config, RunConfig) else None
        for name in vars(RunHooksBase).keys() - vars(MeteringHooks).keys():
            if name.startswith("on_"):
                setattr(self, name, getattr(self._hooks, name))

    async def on_llm_start(self, context: Any, agent: Agent[Any], *args: Any, **kwargs: Any) -> None:
        await self._hooks.on_llm_start(context, agent, *args, **kwargs)
        if self._should_count(agent):
            await self._meter.acquire_mid_step()

    async def on_llm_end(self, context: Any, agent: Agent[Any], response: ModelResponse) -> None:
        if self._should_count(agent):
            await report_response(
                self._meter, model_name_of(self._model or agent.model), openai_usage(response.usage)
            )
        await self._hooks.on_llm_end(context, agent, response)

    async def on_tool_end(self, *args: Any, **kwargs: Any) -> None:
        await note_finished_tool()
        await self._hooks.on_tool_end(*args, **kwargs)

    def _should_count(self, agent: Agent[Any]) -> bool:
        """Returns False if the agent's model is a `RecordedModel`, which counts its own requests.

        This happens if a callback starts a run with the agent that it received.
        """
        return not getattr(self._model or agent.model, "counts_requests", False)
