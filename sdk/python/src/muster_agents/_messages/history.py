"""Turns a stored conversation into a list of messages, and converts that list to the formats of model
providers.

The server stores a conversation as *turns*. Each turn has a user's message and the response to it. `History`
flattens the turns into messages. exchanges.py then rearranges the messages into an order that all providers
accept.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, cast

from .._shared.class_paths import pin_class_paths
from .._shared.documents import Message, Turn
from .._shared.parts import Part
from .._shared.values import Object, as_text, without_none
from .exchanges import Exchange, ListStyle, exchanges_of
from .files import File
from .reasoning import is_reasoning, object_at, openai_signature, provider_options
from .system_prompts import system_prompts


class History(list[Object]):
    """The messages of a conversation, oldest first. Each message has the form `{role, text, parts}`."""

    _style = ListStyle()
    # Gives the task a warning. A history that a client has loaded has no task.
    _on_shortened: Callable[[], None] | None = None
    # Whether the handler has chosen not to load stored files. Their placeholders then need no warning.
    _wants_references = False

    def __getstate__(self) -> Object:
        # A copy may outlive the attempt, and `pickle` cannot store the function.
        return {name: value for name, value in vars(self).items() if name != "_on_shortened"}

    @classmethod
    def of(cls, turns: list[Turn] | list[Object]) -> "History":
        """:meta private:"""
        history = cls()
        turns = cast(list[Turn], turns)

        for turn, is_suspect in zip(turns, _are_suspect(turns), strict=True):
            mark = {"suspect": True} if is_suspect else {}
            messages = [(message["role"], _parts_in_context(message)) for message in turn["context"] or []]
            # A turn's context is the list of earlier messages that the client sent. An OpenAI request may end
            # without a user message. The server then uses a copy of the end of the context as the turn's
            # message, and marks the copy with `in_context`. Skip that copy, so that its content does not
            # appear twice.
            if not (messages and object_at(turn, "message", "extra", "openai").get("in_context") is True):
                messages.append(("user", object_at(turn, "message").get("parts", [])))
            for role, parts in [*messages, ("assistant", turn["parts"])]:
                if parts:
                    history.append({"role": role, "text": text_of(parts), "parts": parts, **mark})
        return history

    def exchanges(self, suits: Callable[[File], bool] = File.suits_frameworks) -> list[Exchange]:
        """:meta private:"""
        return exchanges_of(self, suits, self._style, self._on_shortened, self._wants_references)

    def system(self) -> str:
        """Returns the text of the system messages, separated by blank lines. It is empty if the history has none."""
        system_prompts.note_read()
        texts = [message["text"] for message in self if message["role"] in ("system", "developer")]
        return "\n\n".join(text for text in texts if text)

    def openai(self) -> list[Any]:
        """Returns the history as `messages` for OpenAI's Chat Completions API. LangChain accepts the same format."""
        return [message for exchange in self.exchanges(File.suits_openai) for message in _openai(exchange)]

    def anthropic(self) -> list[Any]:
        """Returns the history as `messages` for Anthropic's API.

        `anthropic()` omits system messages, because Anthropic does not accept the `system` role in `messages`.
        Pass the result of `system()` as the `system` parameter.
        """
        with_system = self.exchanges(File.suits_anthropic)
        exchanges = [exchange for exchange in with_system if exchange.role in ("user", "assistant")]
        if len(exchanges) < len(with_system):
            system_prompts.note_omitted()

        if exchanges and exchanges[-1].role == "assistant" and not exchanges[-1].calls:
            # Anthropic treats a final assistant message as text to continue, and rejects it if it ends in
            # white space.
            exchanges[-1].trim_end()
        return [message for exchange in exchanges for message in _anthropic(exchange)]

    def ai_sdk(self) -> list[Any]:
        """Returns the history as model messages for the AI SDK."""
        return [
            message
            for exchange in self.exchanges()
            for message in _ai_sdk(exchange, with_names=self._style.has_file_names)
        ]


def text_of(parts: Iterable[Part]) -> str:
    return "".join(part.get("text", "") for part in parts if part["type"] == "text" and "parent" not in part)


def without_message(turn: Turn) -> Turn:
    context = [message for message in turn["context"] or [] if message["role"] in ("system", "developer")]
    return {**turn, "context": context, "message": None, "parts": []}


def _are_suspect(turns: list[Turn]) -> list[bool]:
    """Returns, for each turn, whether it may contain something that a model rejects. Such a turn is
    *suspect*.

    A failed turn is suspect. So is every turn between the previous completed turn and the failed turn.
    """
    marks = []
    has_failed = False
    for turn in reversed(turns):
        if turn.get("status") in ("failed", "completed"):
            has_failed = turn["status"] == "failed"
        marks.append(has_failed)
    return marks[::-1]


def _parts_in_context(message: Message) -> list[Part]:
    """Returns the parts of an earlier message that the client sent along with a turn.

    The server's OpenAI endpoint stores a message's reasoning in `extra`. This function turns that reasoning
    into a part.
    """
    parts = message["parts"]
    delta = object_at(message, "extra", "openai")
    if message["role"] == "assistant" and is_reasoning(delta):
        return [{"type": "raw", "protocol": "openai", "event": {"delta": delta}}, *parts]
    return parts


def _message(exchange: Exchange, before: list[Object], after: list[Object]) -> Object:
    text = exchange.text
    blocks = [*before, *([{"type": "text", "text": text}] if text else []), *after]
    return {"role": exchange.role, "content": blocks if before or after else text}


def _openai(exchange: Exchange) -> Iterator[Object]:
    message = _message(exchange, [], [openai_file(file) for file in exchange.files])
    for call in exchange.calls:
        function = {"name": call.name, "arguments": as_text(call.arguments)}
        message.setdefault("tool_calls", []).append(
            {"id": call.id, "type": "function", "function": function, **openai_signature(call.part)}
        )
    yield {**message, **exchange.reasoning.openai(bool(exchange.calls))}
    for call in exchange.calls:
        yield {"role": "tool", "tool_call_id": call.id, "content": call.result}


def openai_file(file: File) -> Object:
    if file.is_image:
        return {"type": "image_url", "image_url": {"url": file.url}}
    return {"type": "file", "file": {"filename": file.name or "file", "file_data": file.url}}


def _anthropic(exchange: Exchange) -> Iterator[Object]:
    blocks = [_anthropic_file(file) for file in exchange.files]
    results = []
    for call in exchange.calls:
        blocks.append({"type": "tool_use", "id": call.id, "name": call.name, "input": call.arguments})
        results.append(
            {"type": "tool_result", "tool_use_id": call.id, "content": call.result, "is_error": call.is_error}
        )
    yield _message(exchange, exchange.reasoning.anthropic(), blocks)
    if results:
        yield {"role": "user", "content": results}


def _anthropic_file(file: File) -> Object:
    if file.link:
        source = {"type": "url", "url": file.link}
    else:
        source = {"type": "base64", "media_type": file.media_type, "data": file.base64}
    return {"type": "image" if file.is_image else "document", "source": source}


def _ai_sdk(exchange: Exchange, with_names: bool) -> Iterator[Object]:
    blocks: list[Object] = [
        {
            "type": "file",
            "data": file.url,
            "mediaType": file.media_type,
            **without_none(filename=(with_names and file.name) or None),
        }
        for file in exchange.files
    ]
    results = []
    for call in exchange.calls:
        names = {"toolCallId": call.id, "toolName": call.name}
        output = {"type": "error-text" if call.is_error else "text", "value": call.result}
        blocks.append({"type": "tool-call", **names, "input": call.arguments})
        if options := provider_options(call.part):
            blocks[-1]["providerOptions"] = options
        results.append({"type": "tool-result", **names, "output": output})

    message = _message(exchange, exchange.reasoning.parts, blocks)
    yield {**message, "role": "system"} if exchange.role == "developer" else message
    if results:
        yield {"role": "tool", "content": results}


pin_class_paths(__name__, "muster_agents._history")
