"""A conversation as messages, and as the message lists of model providers."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from ._values import Object, as_text


@dataclass
class ToolCall:
    id: str
    name: str
    arguments: Object
    result: str
    is_error: bool


@dataclass
class Exchange:
    """What every provider takes as one message, with the results of its tool calls."""

    role: str
    text: str = ""
    files: list[Object] = field(default_factory=list)
    calls: list[ToolCall] = field(default_factory=list)

    def text_blocks(self) -> list[Object]:
        return [{"type": "text", "text": self.text}] if self.text.strip() else []


class History(list[Object]):
    """Messages as `{role, text, parts}`, oldest first."""

    @classmethod
    def of(cls, turns: list[Object]) -> "History":
        history = cls()
        for turn in turns:
            question: Object = {"role": "user", "parts": (turn["message"] or {}).get("parts")}
            for message in [
                *(turn["context"] or []),
                question,
                {"role": "assistant", "parts": turn["parts"]},
            ]:
                if parts := message["parts"]:
                    history.append({"role": message["role"], "text": text_of(parts), "parts": parts})
        return history

    def exchanges(self) -> list[Exchange]:
        exchanges = (exchange for message in self for exchange in _split(message))
        return [
            exchange for exchange in exchanges if exchange.text.strip() or exchange.files or exchange.calls
        ]

    def openai(self) -> list[Any]:
        """The `messages` of OpenAI's chat completions, which LangChain takes too."""
        return [message for exchange in self.exchanges() for message in _openai(exchange)]

    def anthropic(self) -> list[Any]:
        """The `messages` of Anthropic's API, which has no system messages."""
        exchanges = (exchange for exchange in self.exchanges() if exchange.role in ("user", "assistant"))
        return [message for exchange in exchanges for message in _anthropic(exchange)]

    def ai_sdk(self) -> list[Any]:
        """The AI SDK's model messages."""
        return [message for exchange in self.exchanges() for message in _ai_sdk(exchange)]


def text_of(parts: list[Object]) -> str:
    return "".join(part.get("text", "") for part in parts if part["type"] == "text" and "parent" not in part)


def _split(message: Object) -> Iterator[Exchange]:
    role = message["role"]
    results = {part["call"]: part for part in message["parts"] if part["type"] == "tool_result"}
    current = Exchange(role)
    for part in message["parts"]:
        kind = "of a sub-agent" if "parent" in part else part["type"]
        is_text = kind == "text" or (kind == "data" and (role == "user" or part["name"] == "output"))
        if kind == "message" or (is_text and current.calls):
            yield current
            current = Exchange(role)
        if kind == "message":
            yield Exchange("user", part.get("text", ""))
        elif is_text:
            current.text += as_text(part.get(kind, ""))
        elif kind == "file" and role == "user":
            current.files.append(part)
        elif kind == "tool_call" and part["id"] in results:
            current.calls.append(_tool_call(part, results[part["id"]]))
    yield current


def _tool_call(call: Object, result: Object) -> ToolCall:
    try:
        arguments = {**json.loads(call.get("arguments", ""))}
    except (ValueError, TypeError):
        # A turn that was stopped may end within the arguments.
        arguments = {}
    error = "denied" if result.get("denied") else result.get("error")
    text = as_text(result.get("output") if error is None else error)
    return ToolCall(call["id"], call.get("name", "tool"), arguments, text, error is not None)


def _message(exchange: Exchange, blocks: list[Object]) -> Object:
    return {"role": exchange.role, "content": exchange.text_blocks() + blocks if blocks else exchange.text}


def _openai(exchange: Exchange) -> Iterator[Object]:
    message = _message(exchange, [_openai_file(file) for file in exchange.files])
    for call in exchange.calls:
        function = {"name": call.name, "arguments": as_text(call.arguments)}
        message.setdefault("tool_calls", []).append({"id": call.id, "type": "function", "function": function})
    yield message
    for call in exchange.calls:
        yield {"role": "tool", "tool_call_id": call.id, "content": call.result}


def _openai_file(file: Object) -> Object:
    if file["media_type"].startswith("image/"):
        return {"type": "image_url", "image_url": {"url": file["url"]}}
    if file["url"].startswith("data:"):
        return {"type": "file", "file": {"filename": file.get("name", "file"), "file_data": file["url"]}}
    return {"type": "text", "text": file["url"]}


def _anthropic(exchange: Exchange) -> Iterator[Object]:
    blocks = [_anthropic_file(file) for file in exchange.files]
    results = []
    for call in exchange.calls:
        blocks.append({"type": "tool_use", "id": call.id, "name": call.name, "input": call.arguments})
        results.append(
            {"type": "tool_result", "tool_use_id": call.id, "content": call.result, "is_error": call.is_error}
        )
    yield _message(exchange, blocks)
    if results:
        yield {"role": "user", "content": results}


def _anthropic_file(file: Object) -> Object:
    source = {"type": "url", "url": file["url"]}
    if file["url"].startswith("data:"):
        source = {"type": "base64", "media_type": file["media_type"], "data": file["url"].partition(",")[2]}
    return {"type": "image" if file["media_type"].startswith("image/") else "document", "source": source}


def _ai_sdk(exchange: Exchange) -> Iterator[Object]:
    blocks = [
        {"type": "file", "data": file["url"], "mediaType": file["media_type"]} for file in exchange.files
    ]
    results = []
    for call in exchange.calls:
        names = {"toolCallId": call.id, "toolName": call.name}
        output = {"type": "error-text" if call.is_error else "text", "value": call.result}
        blocks.append({"type": "tool-call", **names, "input": call.arguments})
        results.append({"type": "tool-result", **names, "output": output})
    yield _message(exchange, blocks)
    if results:
        yield {"role": "tool", "content": results}
