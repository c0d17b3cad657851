"""The signed reasoning of one reply. Providers check it, so it goes back as it came."""

from dataclasses import dataclass, field
from typing import Any

from .._shared.class_paths import pin_class_paths
from .._shared.parts import Part, ReasoningPart, ToolCallPart
from .._shared.values import Object

# Where servers of OpenAI's protocol put reasoning: as text, and as lists of signed blocks.
_TEXT_FIELDS = ("reasoning", "reasoning_content")
_BLOCK_FIELDS = ("reasoning_details", "thinking_blocks")
_CALL_FIELDS = ("extra_content", "provider_specific_fields")


@dataclass
class Reasoning:
    # In the AI SDK's form.
    parts: list[Object] = field(default_factory=list)
    # Pieces of a message in OpenAI's form.
    deltas: list[Object] = field(default_factory=list)

    def add(self, part: ReasoningPart) -> None:
        text = part.get("text", "")
        if options := provider_options(part):
            self.parts.append({"type": "reasoning", "text": text, "providerOptions": options})
        if (name := object_at(part, "extra", "openai").get("field")) in _TEXT_FIELDS:
            self.deltas.append({name: text})

    def openai(self, has_calls: bool) -> Object:
        """Some models need unsigned reasoning back beside their calls, and others refuse it elsewhere."""
        fields: Object = {name: self._blocks(name) for name in _BLOCK_FIELDS}
        for name in _TEXT_FIELDS if has_calls else ():
            fields[name] = "".join(delta[name] for delta in self.deltas if isinstance(delta.get(name), str))
        return {name: value for name, value in fields.items() if value}

    def anthropic(self) -> list[Object]:
        blocks = []
        for part in self.parts:
            signed = object_at(part, "providerOptions", "anthropic")
            if _string(signed, "signature"):
                blocks.append(
                    {"type": "thinking", "thinking": part["text"], "signature": signed["signature"]}
                )
            elif _string(signed, "redactedData"):
                blocks.append({"type": "redacted_thinking", "data": signed["redactedData"]})
        return blocks + self._blocks("thinking_blocks")

    def _blocks(self, name: str) -> list[Object]:
        """Joins the pieces in which a stream has sent each block. The signature comes with the last."""
        blocks: list[Object] = []
        text = "thinking" if name == "thinking_blocks" else "text"
        lists = (delta[name] for delta in self.deltas if isinstance(delta.get(name), list))
        for piece in (piece for pieces in lists for piece in pieces if isinstance(piece, dict)):
            last = blocks[-1] if blocks else {}
            is_same = all(last.get(key) == piece.get(key) for key in ("type", "index"))
            if is_same and _string(last, text) and not _string(last, "signature"):
                # Some servers repeat the whole text beside its signature.
                is_repeat = _string(piece, "signature") and piece.get(text) == last[text]
                blocks[-1] = {**last, **piece, text: last[text] + ("" if is_repeat else _string(piece, text))}
            else:
                blocks.append(piece)
        # A stop may have come before the signature.
        return [block for block in blocks if block.get("type") != "thinking" or _string(block, "signature")]


def is_reasoning(delta: Object) -> bool:
    return any(delta.get(name) is not None for name in (*_TEXT_FIELDS, *_BLOCK_FIELDS))


def provider_options(part: Part) -> Object:
    """What providers have attached to a part, by provider.

    An `itemId` is left out: OpenAI refuses one without the items that stood around it.
    """
    given = {"anthropic": object_at(part, "extra", "anthropic")}
    given.update(object_at(part, "extra", "ai-sdk", "providerMetadata"))
    options = {
        provider: {name: value for name, value in object_at(fields).items() if name != "itemId"}
        for provider, fields in given.items()
    }
    return {provider: fields for provider, fields in options.items() if fields}


def openai_signature(call: ToolCallPart) -> Object:
    return {name: value for name, value in object_at(call, "extra", "openai").items() if name in _CALL_FIELDS}


def object_at(value: Any, *path: str) -> Object:
    """Empty if there is no object, since `extra` and `event` may hold any JSON."""
    for name in path:
        value = value.get(name) if isinstance(value, dict) else None
    return value if isinstance(value, dict) else {}


def _string(fields: Object, name: str) -> str:
    value = fields.get(name)
    return value if isinstance(value, str) else ""


pin_class_paths(__name__, "muster_agents._reasoning")
