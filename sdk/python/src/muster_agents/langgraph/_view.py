"""Converts LangChain's messages into parts of the task's output stream, and makes sure that each is written
only once.

The same message can appear several times, for example as a model's streamed reply and again in a node's
writes. `View` therefore remembers the messages that are already in the stream, which it calls *shown*.

If streaming is off, a model's answer is *withheld* until the graph ends. By default, only an answer that a later node
may replace is *held*, and so is all text after it, until the graph ends or asks a question. This module does no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage, RemoveMessage, ToolMessage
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

# The channels that hold the conversation: "messages" for a state with fields, "__root__" for a state without
# fields, and `END` for an entrypoint.
_SHOWN_CHANNELS = ("messages", "__root__", END)
# The result of a `@task`, and what an entrypoint has saved.
_RETURN = "__return__"
_PREVIOUS = "__previous__"
# Begins the key of a message that is held.
_HELD = "held "


@dataclass
class Output:
    """Stream parts, together with what a later attempt needs to know about them."""

    parts: list[WorkerPart] = field(default_factory=list)
    # The keys that identify the shown messages and texts.
    keys: list[str] = field(default_factory=list)
    # Maps the id of each unanswered tool call to a hash of its name and arguments. The value becomes None
    # once the call has a result.
    calls: dict[str, str | None] = field(default_factory=dict)
    # For each node id, the text that the node has written, or None once the node has finished.
    texts: dict[str, str | None] = field(default_factory=dict)

    def extend(self, later: "Output") -> None:
        self.parts += later.parts
        self.keys += later.keys
        self.calls |= later.calls
        for node, text in later.texts.items():
            self.texts[node] = None if text is None else (self.texts.get(node) or "") + text

    def remove(self, withdrawn: "Output") -> bool:
        """Removes the withdrawn parts, compared by identity. Returns whether this output had any of them."""
        self.keys = [key for key in self.keys if not (key.startswith("reply ") and key in withdrawn.keys)]
        ids = set(map(id, withdrawn.parts))
        count = len(self.parts)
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
    def __init__(self, stream: bool | None) -> None:
        """`stream` is the option of `run`."""
        self.streams = stream is not False
        self._may_hold = stream is None
        self._held_keys: set[str] = set()
        # The text already written by nodes that will run again, by node id.
        self.unfinished_texts: dict[str, str] = {}
        # The ids of the tool calls whose denial was shown instead of a result.
        self.denied: set[str] = set()
        self._open_calls: dict[str, str] = {}
        self._shown_keys: set[str] = set()
        self._has_removed_reply = False
        # The ids of the messages that the graph was given.
        self._known_ids: set[str] = set()
        # Known messages that have no message id are keyed by Python's `id()` instead. The message itself is
        # kept too, so that Python cannot give its `id()` to another object.
        self._known_objects: dict[int, Any] = {}

    def load(self, record: StepResult) -> None:
        """Applies the result of a recorded step."""
        self._shown_keys.update(record.get("shown", ()))
        self._held_keys.update(key for key in record.get("shown", ()) if key.startswith(_HELD))
        for id, hash in record.get("calls", {}).items():
            if hash:
                self._open_calls[id] = hash
            else:
                self._open_calls.pop(id, None)
                self.denied.discard(id)
        for node, text in record.get("texts", {}).items():
            self.unfinished_texts[node] = self.unfinished_texts.get(node, "") + text

    def mark_known(self, state: Any) -> None:
        """Marks the messages in a state as known, so that they are not streamed as new output.

        A subgraph returns its input messages along with its new ones, and only the new ones should be
        streamed.
        """
        if isinstance(state, Mapping):
            state = [state.get(channel) for channel in (*_SHOWN_CHANNELS, _PREVIOUS)]
        for item in items_in(state):
            if message_id := id_of(item):
                self._known_ids.add(message_id)
            else:
                self._known_objects[id(item)] = item

    def holds_back(self, is_checked: bool) -> bool:
        """Returns whether a node's text is held. `is_checked` says whether a later node may replace it."""
        return self._may_hold and (is_checked or bool(self._held_keys))

    def has_new_text(self, answers: list[AIMessage]) -> bool:
        return any(answer.text and answer.id not in self._known_ids for answer in answers)

    def release(self, states: list[Any]) -> Output:
        """Returns the held messages as the states have them now, and stops holding."""
        held = []
        for _, message in reversed([found for state in states for found in messages_in(state)]):
            # A message without an id may have got one since.
            keys = {_HELD + _key_of(message), f"{_HELD}message {digest(str(message.text))}"}
            if isinstance(message, AIMessage) and keys & self._held_keys:
                self._held_keys -= keys
                held.append(message)
        self._held_keys.clear()

        output = Output()
        for message in reversed(held):
            output.keys += self._mark_shown(f"text {digest(str(message.text))}")
            output.parts += content_parts(message, Phases()) + _parts_after_text(message)
        return output

    def reply_output(self, message: BaseMessage, was_streamed: bool) -> Output:
        """Returns the output that still has to be written after a public model call has ended."""
        parts: list[WorkerPart] = []
        if self.streams:
            if not was_streamed:
                parts += content_parts(message, Phases())
            parts += _parts_after_text(message)
        return Output(parts, self._mark_shown(f"reply {message.id}", f"text {digest(str(message.text))}"))

    def writes_output(self, writes: Writes, is_held: bool = False) -> Output:
        """Returns the output for the new messages of a node that has finished."""
        output = Output()
        # Invalid calls were never shown, so the results that LangChain adds for them are not shown either.
        invalid: set[str | None] = set()

        for channel, value in writes:
            if channel not in (*_SHOWN_CHANNELS, _RETURN):
                continue
            for item, message in messages_in(value):
                if message.id:
                    is_new = message.id not in self._known_ids and _key_of(message) not in self._shown_keys
                else:
                    is_new = id(item) not in self._known_objects
                is_reply = f"reply {message.id}" in self._shown_keys
                self._has_removed_reply |= is_reply and isinstance(message, RemoveMessage)
                if isinstance(message, AIMessage):
                    invalid = {call["id"] for call in message.invalid_tool_calls}
                if is_new and isinstance(message, ToolMessage) and message.tool_call_id not in invalid:
                    output.extend(self._tool_result_output(message))
                elif is_new and isinstance(message, AIMessage) and (is_reply or channel != _RETURN):
                    output.extend(self._answer_output(message, is_reply, is_held))
                if not message.id and (channel != _RETURN or isinstance(message, ToolMessage)):
                    self._known_objects[id(item)] = item
        return output

    def withheld(self, result: Any) -> tuple[str, list[WorkerPart]]:
        """Returns the answer that was held back because streaming is off, as its text and its other parts.

        The answer consists of the new AI messages in the graph's result. If streaming is on, both values are
        empty.
        """
        answers = [
            message
            for _, message in messages_in(result)
            if isinstance(message, AIMessage) and not self.streams and _key_of(message) in self._shown_keys
        ]
        text = "".join(answer.text for answer in answers)
        return text, [part for answer in answers for part in _parts_after_text(answer)]

    def has_replaced_answer(self, result: Any) -> bool:
        """Returns whether the graph's result has another text in place of a reply that was streamed."""
        answers = [message for _, message in messages_in(result) if isinstance(message, AIMessage)]
        if not self._may_hold or not answers:
            return False

        # A guardrail either changes the reply, or removes the reply and adds a message of its own.
        *earlier, last = answers
        # Replies that only call tools share the key of the empty text, which withdrawing one of them forgets.
        if any(self._is_changed_reply(answer) for answer in earlier if answer.text):
            return True
        if f"reply {last.id}" in self._shown_keys:
            return self._is_changed_reply(last)
        return self._has_removed_reply

    def _is_changed_reply(self, message: AIMessage) -> bool:
        is_reply = f"reply {message.id}" in self._shown_keys
        return is_reply and f"text {digest(str(message.text))}" not in self._shown_keys

    def forget(self, keys: set[str]) -> None:
        """Forgets the keys of a reply that was withdrawn."""
        self._shown_keys -= keys

    def is_open(self, call: str) -> bool:
        return call in self._open_calls

    def open_calls(self, name: str, arguments: Any) -> list[str]:
        """Returns the ids of the shown calls that have this name and these arguments, and no result yet."""
        expected_hash = digest([name, displayable(arguments)])
        return [id for id, hash in self._open_calls.items() if hash == expected_hash]

    def _answer_output(self, message: AIMessage, is_reply: bool, is_held: bool) -> Output:
        output = Output(keys=self._mark_shown(_key_of(message)))
        # A node may have copied a model's reply into a new message, so skip text that was already streamed.
        if self.streams and not is_reply and f"text {digest(str(message.text))}" not in self._shown_keys:
            if is_held and message.text:
                output.keys.append(_HELD + _key_of(message))
                self._held_keys.add(_HELD + _key_of(message))
            else:
                output.parts += content_parts(message, Phases()) + _parts_after_text(message)
        for call in message.tool_calls:
            id = call["id"] or ""
            name = call["name"]
            arguments = displayable(call["args"])
            output.parts.append(call_part(id, name, as_text(arguments)))
            output.calls[id] = digest([name, arguments])
        return output

    def _tool_result_output(self, message: ToolMessage) -> Output:
        call = message.tool_call_id
        content = without_files(displayable(message.content))
        part: ToolResultPart = {"type": "tool_result", "call": call}
        part["error" if message.status == "error" else "output"] = content
        return Output([] if call in self.denied else [part], self._mark_shown(_key_of(message)), {call: None})

    def _mark_shown(self, *keys: str) -> list[str]:
        self._shown_keys.update(keys)
        return list(keys)


def _key_of(message: BaseMessage) -> str:
    return f"message {message.id or digest(str(message.text))}"


def content_parts(message: BaseMessage, phases: Phases) -> list[WorkerPart]:
    """Returns the text and reasoning of a message or of a message chunk."""
    blocks: list[Any] = message.content_blocks
    parts: list[WorkerPart] = []
    for position, block in enumerate(blocks):
        kind = block["type"]
        index = block.get("index", position)
        if kind in ("text", "refusal"):
            phases.begin(index, block.get("phase"))
            parts += phases.text(index, block.get(kind))
        elif kind == "reasoning" and block.get(kind):
            parts.append({"type": "reasoning", "text": block[kind]})
    return parts


def _parts_after_text(message: BaseMessage) -> list[WorkerPart]:
    """Returns the parts for citations, generated files, and the reason why an answer was truncated."""
    blocks: list[Any] = message.content_blocks
    parts = []
    for block in blocks:
        for annotation in block.get("annotations") or ():
            if annotation.get("type") == "citation":
                span = (annotation.get("start_index"), annotation.get("end_index"))
                file_id = annotation.get("extras", {}).get("file_id")
                parts.append(citation_part(annotation.get("url"), annotation.get("title"), file_id, span))

    for block in blocks:
        if block["type"] not in ("image", "audio", "video", "file"):
            continue
        default_type = "image/png" if block["type"] == "image" else "application/octet-stream"
        media_type = block.get("mime_type") or default_type
        if block.get("base64"):
            parts.append(file_part(media_type, block["base64"]))
        elif block.get("url"):
            parts.append({"type": "file", "url": block["url"], "media_type": media_type})
    return parts if getattr(message, "tool_calls", None) else parts + finish_parts(finish_reason_of(message))
