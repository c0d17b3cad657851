"""Turns LangChain's messages into parts, and remembers which of them the task's readers have got. It does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langgraph.constants import END

from .._frameworks.response_parts import (
    Phases,
    call_part,
    citation_part,
    displayable,
    file_part,
    finish_parts,
)
from .._messages.files import without_files
from .._shared.parts import ToolResultPart, WorkerPart
from .._shared.values import as_text, digest
from ._messages import id_of, items_in, messages_in
from ._records import StepResult
from ._replies import finish_reason_of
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

    def remove(self, withdrawn: "Output") -> bool:
        """Returns whether this output had any of those very parts."""
        ids, count = set(map(id, withdrawn.parts)), len(self.parts)
        self.parts = [part for part in self.parts if id(part) not in ids]
        if len(self.parts) == count:
            return False
        for node, text in withdrawn.texts.items():
            if text and (written := self.texts.get(node)):
                self.texts[node] = written.replace(text, "", 1)
        return True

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
        parts = [] if was_streamed or not self.streams else content_parts(message, Phases())
        parts += _parts_after_text(message) if self.streams else []
        return Output(parts, self._note(f"reply {message.id}", f"text {digest(str(message.text))}"))

    def of_writes(self, writes: Writes) -> Output:
        """For the new messages of a node that has finished."""
        output = Output()
        # These calls were never shown. LangChain adds a result for each before the next request.
        invalid: set[str | None] = set()
        for channel, value in writes:
            for item, message in messages_in(value) if channel in (*_SHOWN_CHANNELS, _RETURN) else ():
                if message.id:
                    is_new = message.id not in self._known and _key_of(message) not in self._keys
                else:
                    is_new = id(item) not in self._known_objects
                is_reply = f"reply {message.id}" in self._keys
                if isinstance(message, AIMessage):
                    invalid = {call["id"] for call in message.invalid_tool_calls}
                if is_new and isinstance(message, ToolMessage) and message.tool_call_id not in invalid:
                    output.extend(self._of_result(message))
                elif is_new and isinstance(message, AIMessage) and (is_reply or channel != _RETURN):
                    output.extend(self._of_answer(message, is_reply))
                if not message.id and (channel != _RETURN or isinstance(message, ToolMessage)):
                    self._known_objects[id(item)] = item
        return output

    def withheld(self, result: Any) -> tuple[str, list[WorkerPart]]:
        """The text and other parts of the run's own messages as they are in its result, unless they were streamed."""
        answers = [it for _, it in messages_in(result) if isinstance(it, AIMessage) and not self.streams]
        own = [it for it in answers if _key_of(it) in self._keys]
        return "".join(it.text for it in own), [part for it in own for part in _parts_after_text(it)]

    def forget(self, keys: set[str]) -> None:
        """For a reply that was taken back."""
        self._keys -= keys

    def is_open(self, call: str) -> bool:
        return call in self._open_calls

    def open_calls(self, name: str, arguments: Any) -> list[str]:
        """The ids of such calls that are shown and have no result."""
        wanted = digest([name, displayable(arguments)])
        return [id for id, hash in self._open_calls.items() if hash == wanted]

    def _of_answer(self, message: AIMessage, is_reply: bool) -> Output:
        output = Output(keys=self._note(_key_of(message)))
        # A node may copy a model's text into a message of its own.
        if self.streams and not is_reply and f"text {digest(str(message.text))}" not in self._keys:
            output.parts += content_parts(message, Phases()) + _parts_after_text(message)
        for call in message.tool_calls:
            id, name, arguments = call["id"] or "", call["name"], displayable(call["args"])
            output.parts.append(call_part(id, name, as_text(arguments)))
            output.calls[id] = digest([name, arguments])
        return output

    def _of_result(self, message: ToolMessage) -> Output:
        call, content = message.tool_call_id, without_files(displayable(message.content))
        part: ToolResultPart = {"type": "tool_result", "call": call}
        part["error" if message.status == "error" else "output"] = content
        return Output([] if call in self.denied else [part], self._note(_key_of(message)), {call: None})

    def _note(self, *keys: str) -> list[str]:
        self._keys.update(keys)
        return list(keys)


def _key_of(message: BaseMessage) -> str:
    return f"message {message.id or digest(str(message.text))}"


def content_parts(message: BaseMessage, phases: Phases) -> list[WorkerPart]:
    """The text and reasoning of a message, or of a chunk of one."""
    blocks: list[Any] = message.content_blocks
    parts: list[WorkerPart] = []
    for place, block in enumerate(blocks):
        kind, index = block["type"], block.get("index", place)
        if kind in ("text", "refusal"):
            phases.begin(index, block.get("phase"))
            parts += phases.text(index, block.get(kind))
        elif kind == "reasoning" and block.get(kind):
            parts.append({"type": "reasoning", "text": block[kind]})
    return parts


def _parts_after_text(message: BaseMessage) -> list[WorkerPart]:
    """The citations, the generated files, and why an answer ended early."""
    blocks: list[Any] = message.content_blocks
    parts = []
    for note in (
        it for block in blocks for it in block.get("annotations") or () if it.get("type") == "citation"
    ):
        span = note.get("start_index"), note.get("end_index")
        parts.append(
            citation_part(note.get("url"), note.get("title"), note.get("extras", {}).get("file_id"), span)
        )
    for block in (it for it in blocks if it["type"] in ("image", "audio", "video", "file")):
        media_type = block.get("mime_type") or (
            "image/png" if block["type"] == "image" else "application/octet-stream"
        )
        if block.get("base64"):
            parts.append(file_part(media_type, block["base64"]))
        elif block.get("url"):
            parts.append({"type": "file", "url": block["url"], "media_type": media_type})
    return parts if getattr(message, "tool_calls", None) else parts + finish_parts(finish_reason_of(message))
