"""Saves a pydantic-ai agent's messages for the next turn, and builds the agent's input from them.

Each turn of a conversation is a separate task, which may run on a different worker. At the end of a turn, the
agent's messages are therefore stored on the server with `task.keep`, together with the turn's id (`upto`).
The next turn loads the messages, and appends the conversation's newer messages.
"""

import itertools
import json
from collections.abc import Sequence
from typing import Any

from pydantic_ai import messages as ai

from .._frameworks.memories import SavedMemory
from .._frameworks.refused_messages import without_refused
from .._frameworks.response_parts import displayable
from .._frameworks.state_files import SavedState, StateFiles
from .._messages.exchanges import NO_MESSAGE, Exchange
from .._messages.files import File
from .._operations.task_files import history_of, read_turns
from .._worker.task import Task

Prompt = str | Sequence[ai.UserContent]

_SYSTEM_ROLES = ("system", "developer")
_URL_KINDS: dict[str, type[ai.ImageUrl | ai.AudioUrl | ai.VideoUrl | ai.DocumentUrl]] = {
    "image": ai.ImageUrl,
    "audio": ai.AudioUrl,
    "video": ai.VideoUrl,
}


class _State(SavedState, total=False):
    messages: list[Any]


def new_state_files(task: Task) -> StateFiles:
    return StateFiles(task._attempt, _file_content, str)


def save_messages(
    task: Task, memory: SavedMemory, messages: list[ai.ModelMessage], files: StateFiles
) -> None:
    # Use the fields' aliases as names. The model received tool results with those names, so the saved copy must
    # match.
    text = ai.ModelMessagesTypeAdapter.dump_json(files.stripped(messages), by_alias=True)
    state = {"upto": task.id, "messages": displayable(json.loads(text)), **files.state_fields()}
    # If two runs conflict, the memory is cleared. Either run's messages cover only part of the turn, and would
    # give one agent's system prompt to the other agent.
    memory.save(state, on_conflict={})


async def read_saved_messages(memory: SavedMemory, files: StateFiles) -> list[ai.ModelMessage]:
    """Returns the messages that were saved under a name, without the conversation's other turns."""
    state: _State = await memory.read(has_own_input=True)
    await files.load(state)
    return files.restored(ai.ModelMessagesTypeAdapter.validate_python(state.get("messages", [])))


async def read_conversation(
    task: Task, memory: SavedMemory | None, files: StateFiles
) -> tuple[list[ai.ModelMessage], list[Exchange]]:
    """Returns the messages that were saved under a name, and the exchanges of the turns since then."""
    state: _State = await memory.read(has_own_input=False) if memory else {}
    turns = await read_turns(task._attempt, files.attachments, after=state.get("upto"))
    history = history_of(task._attempt, without_refused(task._attempt, turns))
    await files.load(state)
    saved_messages = ai.ModelMessagesTypeAdapter.validate_python(state.get("messages", []))
    return files.restored(saved_messages), history.exchanges()


def input_of(
    saved_messages: list[ai.ModelMessage],
    exchanges: list[Exchange],
    prompt: Prompt | None = None,
    *,
    has_results: bool = False,
) -> tuple[list[ai.ModelMessage], Prompt | None]:
    """Returns a run's `message_history` and `user_prompt`.

    `has_results` is true if the run also receives the results of deferred tool calls.
    """
    if prompt is None and exchanges and exchanges[-1].role == "user":
        *exchanges, last = exchanges
        prompt = _content(last)

    parts = [part for message in saved_messages for part in message.parts]
    # A client may send its system message with every turn.
    system_prompts = [part.content for part in parts if isinstance(part, ai.SystemPromptPart)]
    exchanges = [
        exchange
        for exchange in exchanges
        if exchange.role not in _SYSTEM_ROLES or exchange.text not in system_prompts
    ]
    _rename_calls(exchanges, {part.tool_call_id for part in parts if isinstance(part, ai.ToolCallPart)})

    messages = [*saved_messages, *([] if has_results else _missing_results(saved_messages))]
    messages += [message for exchange in exchanges for message in _exchange_messages(exchange)]
    if prompt is None and not has_results and messages and isinstance(messages[-1], ai.ModelResponse):
        # The history ends with a response, so add a placeholder prompt. Without a prompt, the agent would
        # return that response and never ask the model.
        prompt = NO_MESSAGE
    return messages, prompt


def _rename_calls(exchanges: list[Exchange], saved_ids: set[str]) -> None:
    """Gives new ids to calls that collide with saved ones, because Anthropic rejects two calls with the same id."""
    calls = [call for exchange in exchanges for call in exchange.calls]
    used_ids = saved_ids | {call.id for call in calls}
    unused_ids = (id for number in itertools.count() if (id := f"call{number:05}") not in used_ids)
    for call in calls:
        if call.id in saved_ids:
            call.id = next(unused_ids)


def _missing_results(saved_messages: list[ai.ModelMessage]) -> list[ai.ModelMessage]:
    """Returns results for the tool calls that an earlier run deferred.

    pydantic-ai rejects every later message as long as those calls have no results.
    """
    answered = set()
    for message in reversed(saved_messages):
        if isinstance(message, ai.ModelResponse):
            results = [
                ai.ToolReturnPart(call.tool_name, "[No result]", call.tool_call_id, outcome="failed")
                for call in message.tool_calls
                if call.tool_call_id not in answered
            ]
            return [ai.ModelRequest(results)] if results else []
        answered |= {part.tool_call_id for part in message.parts if isinstance(part, ai.ToolReturnPart)}
    return []


def _exchange_messages(exchange: Exchange) -> list[ai.ModelMessage]:
    if exchange.role in _SYSTEM_ROLES:
        return [ai.ModelRequest([ai.SystemPromptPart(exchange.text)])]
    if exchange.role != "assistant":
        return [ai.ModelRequest([ai.UserPromptPart(_content(exchange))])]
    texts = [ai.TextPart(exchange.text)] if exchange.text else []
    calls = [ai.ToolCallPart(call.name, call.arguments, call.id) for call in exchange.calls]
    results = [ai.ToolReturnPart(call.name, call.result, call.id) for call in exchange.calls]
    response = ai.ModelResponse([*texts, *calls])
    return [response, ai.ModelRequest(results)] if results else [response]


def _content(exchange: Exchange) -> Prompt:
    if not exchange.files:
        return exchange.text
    texts = [exchange.text] if exchange.text else []
    return [*texts, *map(_file_content, exchange.files)]


def _file_content(file: File) -> ai.UserContent:
    if not file.link:
        return ai.BinaryContent.from_data_uri(file.url)
    kind = _URL_KINDS.get(file.media_type.partition("/")[0], ai.DocumentUrl)
    return kind(file.link, media_type=file.media_type)
