"""Turns LangChain's messages into parts, and remembers which of them the task's readers have got. It does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langgraph.constants import END

from .._messages.files import without_files
from .._shared.parts import ToolResultPart, WorkerPart
from .._shared.values import as_text, digest
from ._messages import id_of, items_in, messages_in
from ._records import StepResult
from ._saver import Writes

# The channels that hold the conversation: of a state with fields, of one without, and of an entrypoint.
_SHOWN_CHANNELS = ("messages", "__root__", END)
# The result of a `@task`, and what an entrypoint has saved.
_RETURN = "__return__"
_PREVIOUS = "__previous__"


@dataclass
class Output:
    """Parts, with what a later attempt has to know about them."""

    parts: list[WorkerPart] = field(default_factory=list)
    # The keys of the messages and texts that are shown.
    keys: list[str] = field(default_factory=list)
    # By a tool call's id, the hash of its name and arguments; None once it has a result.
    calls: dict[str, str | None] = field(default_factory=dict)
    # By a node's id, the text that it has written; None once it has finished.
    texts: dict[str, str | None] = field(default_factory=dict)

    def extend(self, later: "Output") -> None:
        self.parts += later.parts
        self.keys += later.keys
        self.calls |= later.calls
        for node, text in later.texts.items():
            self.texts[node] = None if text is None else (self.texts.get(node) or "") + text

    def record(self) -> StepResult:
        texts = {node: text for node, text in self.texts.items() if text}
        return {"shown": self.keys, "calls": self.calls, "texts": texts}


class View:
    def __init__(self, streams: bool) -> None:
        self.streams = streams
        # What nodes have written that will run again, by their ids.
        self.unfinished_texts: dict[str, str] = {}
        # The calls whose denial is shown in place of their result.
        self.denied: set[str] = set()
        self._open_calls: dict[str, str] = {}
        self._keys: set[str] = set()
        # The ids of the messages that the graph was given.
        self._known: set[str] = set()
        # The given or shown messages that have no id, by their address. Holding them keeps that from being used again.
        self._known_objects: dict[int, Any] = {}

    def load(self, record: StepResult) -> None:
        """Takes a step's result."""
        self._keys.update(record.get("shown", ()))
        for id, hash in record.get("calls", {}).items():
            if hash:
                self._open_calls[id] = hash
            else:
                self._open_calls.pop(id, None)
                self.denied.discard(id)
        for node, text in record.get("texts", {}).items():
            self.unfinished_texts[node] = self.unfinished_texts.get(node, "") + text

    def note_state(self, state: Any) -> None:
        """A subgraph returns the messages that it was given, too."""
        if isinstance(state, Mapping):
            state = [state.get(channel) for channel in (*_SHOWN_CHANNELS, _PREVIOUS)]
        for item in items_in(state):
            if own_id := id_of(item):
                self._known.add(own_id)
            else:
                self._known_objects[id(item)] = item

    def of_reply(self, message: BaseMessage, was_streamed: bool) -> Output:
        """For the end of a model call that is not private."""
        parts = [] if was_streamed or not self.streams else content_parts(message)
        return Output(parts, self._note(f"reply {message.id}", f"text {digest(str(message.text))}"))

    def of_writes(self, writes: Writes) -> Output:
        """For the new messages of a node that has finished."""
        output = Output()
        for channel, value in writes:
            for item, message in messages_in(value) if channel in (*_SHOWN_CHANNELS, _RETURN) else ():
                if message.id:
                    is_new = message.id not in self._known and _key_of(message) not in self._keys
                else:
                    is_new = id(item) not in self._known_objects
                is_reply = f"reply {message.id}" in self._keys
                if is_new and isinstance(message, ToolMessage):
                    output.extend(self._of_result(message))
                elif is_new and isinstance(message, AIMessage) and (is_reply or channel != _RETURN):
                    output.extend(self._of_answer(message, is_reply))
                if not message.id and (channel != _RETURN or isinstance(message, ToolMessage)):
                    self._known_objects[id(item)] = item
        return output

    def withheld_text(self, result: Any) -> str:
        """The text of the run's own messages as they are in its result, unless it was streamed."""
        answers = [it for _, it in messages_in(result) if isinstance(it, AIMessage) and not self.streams]
        return "".join(it.text for it in answers if _key_of(it) in self._keys)

    def is_open(self, call: str) -> bool:
        return call in self._open_calls

    def open_calls(self, name: str, arguments: Any) -> list[str]:
        """The ids of such calls that are shown and have no result."""
        wanted = digest([name, arguments])
        return [id for id, hash in self._open_calls.items() if hash == wanted]

    def _of_answer(self, message: AIMessage, is_reply: bool) -> Output:
        output = Output(keys=self._note(_key_of(message)))
        # A node may copy a model's text into a message of its own.
        if self.streams and not is_reply and f"text {digest(str(message.text))}" not in self._keys:
            output.parts += content_parts(message)
        for call in message.tool_calls:
            id, name = call["id"] or "", call["name"]
            output.parts.append(
                {"type": "tool_call", "id": id, "name": name, "arguments": as_text(call["args"])}
            )
            output.calls[id] = digest([name, call["args"]])
        return output

    def _of_result(self, message: ToolMessage) -> Output:
        call, content = message.tool_call_id, without_files(message.content)
        part: ToolResultPart = {"type": "tool_result", "call": call}
        part["error" if message.status == "error" else "output"] = content
        return Output([] if call in self.denied else [part], self._note(_key_of(message)), {call: None})

    def _note(self, *keys: str) -> list[str]:
        self._keys.update(keys)
        return list(keys)


def _key_of(message: BaseMessage) -> str:
    return f"message {message.id or digest(str(message.text))}"


def content_parts(message: BaseMessage) -> list[WorkerPart]:
    """The text and reasoning of a message, or of a chunk of one."""
    blocks: list[Any] = message.content_blocks
    texts = ((block["type"], block.get(block["type"])) for block in blocks)
    return [{"type": kind, "text": text} for kind, text in texts if kind in ("text", "reasoning") and text]
