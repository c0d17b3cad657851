"""Collects the reasoning of one model reply, so that it can be sent back to the model in later requests.

Providers sign their reasoning and verify the signature, so the reasoning must be sent back unchanged.
"""

from dataclasses import dataclass, field
from typing import Any

from .._shared.class_paths import pin_class_paths
from .._shared.parts import Part, ReasoningPart, ToolCallPart
from .._shared.values import Object

# The fields in which OpenAI-compatible servers put reasoning, either as text or as lists of signed blocks.
_TEXT_FIELDS = ("reasoning", "reasoning_content")
_BLOCK_FIELDS = ("reasoning_details", "thinking_blocks")
_CALL_FIELDS = ("extra_content", "provider_specific_fields")


@dataclass
class Reasoning:
    # The reasoning parts, in the AI SDK's format.
    parts: list[Object] = field(default_factory=list)
    # The streamed fragments of a message, in OpenAI's format.
    deltas: list[Object] = field(default_factory=list)

    def add(self, part: ReasoningPart) -> None:
        text = part.get("text", "")
        if options := provider_options(part):
            self.parts.append({"type": "reasoning", "text": text, "providerOptions": options})
        if (name := object_at(part, "extra", "openai").get("field")) in _TEXT_FIELDS:
            self.deltas.append({name: text})

    def openai(self, has_calls: bool) -> Object:
        """Returns the reasoning as fields of a message in OpenAI's format.

        Unsigned reasoning text is included only if the message has tool calls. Some models require the text
        in a message with tool calls. Other models reject the text in a message without tool calls.
        """
        fields: Object = {name: self._blocks(name) for name in _BLOCK_FIELDS}
        if has_calls:
            for name in _TEXT_FIELDS:
                fields[name] = "".join(
                    delta[name] for delta in self.deltas if isinstance(delta.get(name), str)
                )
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
        """Merges the fragments in which each block was streamed. The signature arrives with the last fragment."""
        blocks: list[Object] = []
        text_field = "thinking" if name == "thinking_blocks" else "text"
        fragments: list[Object] = []
        for delta in self.deltas:
            if isinstance(delta.get(name), list):
                fragments += [fragment for fragment in delta[name] if isinstance(fragment, dict)]

        for fragment in fragments:
            last = blocks[-1] if blocks else {}
            is_same = all(last.get(key) == fragment.get(key) for key in ("type", "index"))
            if is_same and _string(last, text_field) and not _string(last, "signature"):
                # Some servers repeat the whole text together with its signature.
                is_repeat = _string(fragment, "signature") and fragment.get(text_field) == last[text_field]
                blocks[-1] = {
                    **last,
                    **fragment,
                    text_field: last[text_field] + ("" if is_repeat else _string(fragment, text_field)),
                }
            else:
                blocks.append(fragment)
        # A thinking block has no signature if the turn was stopped before the signature arrived.
        return [block for block in blocks if block.get("type") != "thinking" or _string(block, "signature")]


def is_reasoning(delta: Object) -> bool:
    return any(delta.get(name) is not None for name in (*_TEXT_FIELDS, *_BLOCK_FIELDS))


def provider_options(part: Part) -> Object:
    """Returns the metadata that providers have attached to a part, by provider.

    The `itemId` field is left out. OpenAI accepts an item's id only if the request also contains the items
    that originally surrounded that item.
    """
    metadata = {"anthropic": object_at(part, "extra", "anthropic")}
    metadata.update(object_at(part, "extra", "ai-sdk", "providerMetadata"))
    options = {
        provider: {name: value for name, value in object_at(fields).items() if name != "itemId"}
        for provider, fields in metadata.items()
    }
    return {provider: fields for provider, fields in options.items() if fields}


def openai_signature(call: ToolCallPart) -> Object:
    return {name: value for name, value in object_at(call, "extra", "openai").items() if name in _CALL_FIELDS}


def object_at(value: Any, *path: str) -> Object:
    """Returns the JSON object at a path, or an empty dict if there is no object there.

    A part's `extra` and `event` fields may contain any JSON, so their structure cannot be assumed.
    """
    for name in path:
        value = value.get(name) if isinstance(value, dict) else None
    return value if isinstance(value, dict) else {}


def _string(fields: Object, name: str) -> str:
    value = fields.get(name)
    return value if isinstance(value, str) else ""


pin_class_paths(__name__, "muster_agents._reasoning")
