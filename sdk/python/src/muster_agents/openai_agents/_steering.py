"""Passes steering messages, which users send while a task is running, to an agent of the OpenAI Agents SDK.

The SDK accepts new input only while a run is paused. This module therefore uses an input filter to insert the
messages into each model request. When the run ends, the module also inserts them into the history that is
saved for the next turn.

A message must keep its place in every request. So each message is stored with a reference to the input item
just before it. That item is called the message's *anchor*.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from agents import (
    Agent,
    HandoffInputData,
    InputGuardrail,
    InputGuardrailTripwireTriggered,
    RunConfig,
    RunContextWrapper,
)
from agents.run import CallModelData, ModelInputData

from .._frameworks.steering import STEERING_STEP, SteeringOption, take_steering
from .._shared.values import Object
from ._steps import Steps, call_maybe_async
from ._view import View

_SERVER_HISTORY_OPTIONS = ("auto_previous_response_id", "previous_response_id", "conversation_id")


def _identity(item: Any) -> object:
    return (item.get("type"), item["call_id"]) if item.get("call_id") else item


class _Anchor(NamedTuple):
    """Identifies the input item after which a steering message is inserted.

    An index is not enough, because a handoff's filter may remove earlier items.
    """

    identity: object
    # How many equal items come before it.
    occurrence: int

    @classmethod
    def at_end(cls, items: list[Any]) -> "_Anchor":
        # None stands for the start of the list.
        identities: list[object] = [None, *map(_identity, items)]
        return cls(identities[-1], identities.count(identities[-1]) - 1)

    def index_after(self, items: list[Any]) -> int | None:
        identities = [None, *map(_identity, items)]
        found = [index for index, identity in enumerate(identities) if identity == self.identity]
        return found[self.occurrence] if self.occurrence < len(found) else None


@dataclasses.dataclass
class _Message:
    text: str
    anchors: list[_Anchor]

    def index_in(self, items: list[Any]) -> int | None:
        indexes = (anchor.index_after(items) for anchor in self.anchors)
        return next((index for index in indexes if index is not None), None)


def _user_item(text: str) -> Any:
    return {"role": "user", "content": text}


class Steering:
    def __init__(self, steps: Steps, view: View, option: SteeringOption) -> None:
        steps.task._attempt.has_steered_agent = True
        steps.task._attempt.has_steering_check |= callable(option)
        self._steps = steps
        self._view = view
        self._option = option
        self._messages: list[_Message] = []
        # Guardrails need the run's context wrapper, which the SDK does not give to an input filter.
        self.context: RunContextWrapper[Any] = RunContextWrapper(None)

    def configure(self, first: Agent[Any], options: Object) -> RunConfig:
        """Returns the run's configuration, with an input filter that adds steering messages to each request.

        If the application has its own input filter, that filter runs afterwards and sees the messages.
        """
        config: RunConfig = options["run_config"]
        sends_only_new_items = any(options.get(name) for name in _SERVER_HISTORY_OPTIONS)

        async def add_messages(data: CallModelData[Any]) -> ModelInputData:
            request = data.model_data
            items = data.model_data.input
            guardrails = [*first.input_guardrails, *(config.input_guardrails or [])]
            if data.agent is not first:
                guardrails += data.agent.input_guardrails

            # Readers must get the tools' results before the message that follows them.
            await self._view.show_open_results(items)
            if text := await self._take(data.agent, guardrails):
                self._messages.append(_Message(text, [_Anchor.at_end(items)]))

            if not sends_only_new_items:
                request.input = self.insert_messages(items, len(items))
            elif text:
                request.input = [*items, _user_item(text)]

            if config.call_model_input_filter:
                request = await call_maybe_async(config.call_model_input_filter, data)
            return request

        return dataclasses.replace(
            config,
            call_model_input_filter=add_messages,
            handoff_history_mapper=self.filtering(config.handoff_history_mapper),
            handoff_input_filter=self.filtering(config.handoff_input_filter),
        )

    def filtering(self, handoff_filter: Callable[[Any], Any] | None) -> Any:
        """Wraps a handoff's filter or history mapper, so that it gets the steering messages too.

        They become a part of the run's input, as the first message is. So whatever the filter leaves of them is what
        the next agent and the memory get.
        """
        # The SDK's own filters keep every user message anyway.
        if handoff_filter is None or str(getattr(handoff_filter, "__module__", "")).startswith("agents."):
            return handoff_filter

        def filter_with_messages(data: Any) -> Any:
            items = [_user_item(message.text) for message in self._messages]
            if not isinstance(data, HandoffInputData):
                data = self.insert_messages(data, len(data))
            elif items:
                history = data.input_history
                earlier = [_user_item(history)] if isinstance(history, str) else history
                data = data.clone(input_history=(*earlier, *items))
            self._messages.clear()
            return handoff_filter(data)

        return filter_with_messages

    def insert_messages(self, items: list[Any], fallback: int) -> list[Any]:
        """Returns the items with all steering messages inserted.

        Each message goes after the item that it originally followed. If that item was removed, the message
        goes to the index `fallback`.
        """
        by_index: defaultdict[int, list[Any]] = defaultdict(list)
        index = 0
        for message in self._messages:
            if (found := message.index_in(items)) is None:
                message.anchors.append(_Anchor.at_end(items[:fallback]))
            # A message never moves in front of an earlier one.
            index = max(index, fallback if found is None else found)
            by_index[index].append(_user_item(message.text))

        result = list(items)
        for index, messages in reversed(by_index.items()):
            result[index:index] = messages
        return result

    async def _take(self, agent: Agent[Any], guardrails: list[InputGuardrail[Any]]) -> str:
        text: str = await self._steps.run(
            STEERING_STEP, lambda: take_steering(self._steps.task._attempt, self._option)
        )
        if not text:
            return text
        for guardrail in guardrails:
            verdict = await guardrail.run(agent, [_user_item(text)], self.context)
            if verdict.output.tripwire_triggered:
                raise InputGuardrailTripwireTriggered(verdict)
        return text
