"""Saves the messages of an OpenAI Agents SDK agent for the next turn, and builds the agent's input from them.

Each turn of a conversation is a separate task, which may run on a different worker. At the end of a turn, the
agent's messages are therefore stored on the server with `task.keep`, together with the turn's id (`upto`).
The next turn loads the messages, and appends the conversation's newer messages.
"""

import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

from agents import Agent, InputGuardrailTripwireTriggered, ItemHelpers, RunResult

from .._frameworks.memories import SavedMemory
from .._frameworks.refused_messages import is_unanswered, without_refused, without_unread
from .._frameworks.state_files import SavedState, StateFiles
from .._messages.exchanges import NO_MESSAGE, Exchange
from .._messages.files import File
from .._messages.history import without_message
from .._messages.reasoning import object_at
from .._operations.task_files import history_of, read_turns
from .._shared.documents import Turn
from .._shared.values import Object, as_text
from .._worker.task import Task
from ._unsupported import reachable_agents

# The name of the state that lists the completed turns whose message an input guardrail has rejected. All agents
# share it. A turn that the guardrail's error has failed needs no entry.
_REJECTED_TURNS = "openai_agents.rejected"


class _State(SavedState, total=False):
    items: list[Any]  # The conversation, from `to_input_list()`.
    agent: str  # The name of the agent that answered.
    namesake: int | None  # That agent's index among the agents of that name.
    response_id: str  # The last response, with `auto_previous_response_id`.
    sent: int  # How many of the items OpenAI's servers already have.


class Memory:
    """The saved messages of one agent.

    If `name` is None, nothing is saved, and the agent's input is built from the conversation's history alone.
    """

    def __init__(self, task: Task, name: str | None, agent: Agent[Any]) -> None:
        self._task = task
        self._saved = None if name is None else SavedMemory(task, name)
        self._agent = agent
        self._state: _State = {}
        self._items: list[Any] = []
        # The number of items that OpenAI already has. This run does not have to send them again.
        self._sent_count = 0
        # The turns since the saved items, including this turn.
        self._turns: list[Turn] = []
        # The ids in the state `_REJECTED_TURNS`, once it has been read.
        self._rejected_ids: list[str] | None = None
        # Decides which files the model accepts.
        self._accepts_file: Callable[[File], bool] = File.suits_openai

    @functools.cached_property
    def _files(self) -> StateFiles:
        return StateFiles(self._task._attempt, _file_item, lambda text: {"type": "input_text", "text": text})

    async def read(self, *, has_own_input: bool) -> None:
        if self._saved:
            self._state = await self._saved.read(has_own_input=has_own_input)
            self._items = self._state.get("items", [])

    def last_agent(self) -> Agent[Any]:
        if "agent" not in self._state:
            return self._agent

        name = self._state["agent"]
        index = self._state["namesake"]
        same_named = self._agents_named(name)
        if index is not None and index < len(same_named):
            return same_named[index]

        self._task._attempt.warn("agent_not_found", name)
        return self._agent

    def continue_response(self) -> str | None:
        """Returns the id of the saved response that OpenAI should continue from.

        OpenAI already has the items up to that response, so after this call they are left out of the input.
        """
        self._sent_count = self._state.get("sent", 0)
        return self._state.get("response_id")

    async def with_input(self, input: str | list[Any]) -> str | list[Any]:
        unsent = await self._unsent()
        return [*unsent, *ItemHelpers.input_to_new_input_list(input)] if unsent else input

    async def with_history(self, suits: Callable[[File], bool]) -> list[Any]:
        # `task.history()` is not used, because it does not say why a turn has failed.
        self._turns = await read_turns(
            self._task._attempt, self._files.attachments, after=self._state.get("upto")
        )
        self._accepts_file = suits
        if any(turn["status"] == "completed" for turn in self._turns[:-1]):
            await self._read_rejected_ids()
        turns = _without_rejected(self._task, self._turns, self._rejected_ids or [])
        return [*await self._unsent(), *self._items_of(turns)]

    async def _read_rejected_ids(self) -> list[str]:
        if self._rejected_ids is None:
            self._rejected_ids = (await self._task.state(_REJECTED_TURNS)).get("turns", [])
        return self._rejected_ids

    async def share_rejection(self) -> None:
        """Hides the turn's message from every agent in later turns. Call this only outside steps."""
        # A guardrail that has checked the handler's own input says nothing about the turn's message.
        if self._turns and self._task._attempt.task.get("conversation_id"):
            self._task.keep({"turns": [*await self._read_rejected_ids(), self._task.id]}, _REJECTED_TURNS)

    def withdraw_rejection(self) -> None:
        """Call this when the agent has answered. The handler may have passed it what another agent rejected."""
        if self._turns:
            self._task._attempt.states.pop(_REJECTED_TURNS, None)

    async def _unsent(self) -> list[Any]:
        await self._files.load(self._state)
        return self._files.restored(self._items[self._sent_count :])

    def _save_items(self, state: _State, items: list[Any], saved: SavedMemory) -> None:
        saved.save({**state, "items": self._files.stripped(items), **self._files.state_fields()})

    def save(
        self, result: RunResult, run_items: list[Any], last_agent: Agent[Any], has_response_ids: bool
    ) -> None:
        if not self._saved:
            return
        items = [*self._items[: self._sent_count], *run_items]
        indexes = (
            index for index, agent in enumerate(self._agents_named(last_agent.name)) if agent is last_agent
        )
        state: _State = {"upto": self._task.id, "agent": last_agent.name, "namesake": next(indexes, None)}
        if has_response_ids and result.last_response_id and _ends_with_response(result):
            state |= {"response_id": result.last_response_id, "sent": len(items)}
        self._save_items(state, items, self._saved)

    def save_without_message(self) -> None:
        """Saves the memory, but leaves out the user message that an input guardrail has just rejected.

        This matters if the handler catches the guardrail's error and completes the turn.
        """
        if self._saved:
            rejected_ids = [*(self._rejected_ids or []), self._task.id]
            added = self._items_of(_without_rejected(self._task, self._turns, rejected_ids))
            if added[-1:] == [{"role": "user", "content": NO_MESSAGE}]:
                added.pop()
            self._save_items({**self._state, "upto": self._task.id}, [*self._items, *added], self._saved)

    def _agents_named(self, name: str) -> list[Agent[Any]]:
        return [agent for agent in reachable_agents(self._agent) if agent.name == name]

    def _items_of(self, turns: list[Turn]) -> list[Any]:
        history = history_of(self._task._attempt, without_refused(self._task._attempt, turns))
        exchanges = history.exchanges(self._accepts_file)
        calls = [call for exchange in exchanges for call in exchange.calls]
        # Give a call a new id if a saved call already has its id. Otherwise the SDK would send only one of
        # the two calls.
        saved_ids = {item.get("call_id") for item in self._items}
        used_ids = saved_ids | {call.id for call in calls}
        unused = (id for number in itertools.count() if (id := f"call{number:05}") not in used_ids)
        for call in calls:
            if call.id in saved_ids:
                call.id = next(unused)
        return [item for exchange in exchanges for item in _exchange_items(exchange)]


def _without_rejected(task: Task, turns: list[Turn], rejected_ids: list[str]) -> list[Turn]:
    """Removes the messages that an input guardrail rejected, and the unanswered messages before them.

    The guardrail checked all of those messages together, so any of them could make it reject later turns too.
    That includes the unread steering messages of the turn before them.
    """
    result_turns: list[Turn] = []
    is_rejected = False
    for turn in reversed(turns):
        if is_rejected:
            turn = without_unread(task._attempt, turn)
        was_rejected = _was_rejected(turn) or turn["id"] in rejected_ids
        is_rejected = was_rejected or (is_rejected and is_unanswered(turn))
        if is_rejected and not was_rejected and turn["id"] != task.id:
            task._attempt.warn("history_shortened")
        result_turns.append(without_message(turn) if is_rejected else turn)
    return result_turns[::-1]


def _was_rejected(turn: Turn) -> bool:
    return object_at(turn, "error").get("type") == InputGuardrailTripwireTriggered.__name__


def _ends_with_response(result: RunResult) -> bool:
    """Returns whether the run's last item comes from the model's last response.

    It does not if a tool or an error handler ended the run. The run then has items that OpenAI has not seen.
    """
    output = result.raw_responses[-1].output
    return bool(output and result.new_items) and result.new_items[-1].raw_item == output[-1]


def _exchange_items(exchange: Exchange) -> Iterator[Any]:
    text = exchange.text
    if exchange.files:
        texts = [{"type": "input_text", "text": text}] if text else []
        yield {"role": exchange.role, "content": [*texts, *map(_file_item, exchange.files)]}
    elif not exchange.calls:
        yield {"role": exchange.role, "content": text}
    elif text:
        # Tool calls follow this message. When the SDK converts items for chat completions, it attaches tool
        # calls to a message only if the message has the full output format, so use that format.
        content = [{"type": "output_text", "text": text, "annotations": []}]
        yield {"type": "message", "role": "assistant", "status": "completed", "content": content}

    for call in exchange.calls:
        yield {
            "type": "function_call",
            "call_id": call.id,
            "name": call.name,
            "arguments": as_text(call.arguments),
        }
    for call in exchange.calls:
        yield {"type": "function_call_output", "call_id": call.id, "output": call.result}


def _file_item(file: File) -> Object:
    if file.is_image:
        return {"type": "input_image", "image_url": file.url, "detail": "auto"}
    if file.link:
        return {"type": "input_file", "file_url": file.link}
    return {"type": "input_file", "file_data": file.url, "filename": file.name or "file"}
