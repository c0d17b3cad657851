"""Finds the messages in a graph's state or writes, where they may be LangChain's objects, dicts or pairs."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from langchain_core.messages import BaseMessage, convert_to_messages
from langgraph.types import Overwrite

_ROLES = ("user", "human", "assistant", "ai", "tool", "system", "developer")


def items_in(value: Any) -> Iterator[Any]:
    """Yields the messages in a value without converting them."""
    match value:
        case BaseMessage():
            yield value
        case {"role": role, "content": _} | {"type": role, "content": _} | tuple((str(role), _)) if (
            role in _ROLES
        ):
            yield value
        case list() | tuple():
            for item in value:
                yield from items_in(item)
        case Overwrite():
            yield from items_in(value.value)
        case Mapping():
            yield from items_in(value.get("messages"))
        case object(messages=messages):
            yield from items_in(messages)


def id_of(item: Any) -> str | None:
    return item.get("id") if isinstance(item, Mapping) else getattr(item, "id", None)


def messages_in(value: Any) -> list[tuple[Any, BaseMessage]]:
    """Returns a pair for each message in the value: the original item, and the item as a LangChain message.

    A message that comes before the last user message belongs to an earlier turn. Such a message is skipped if
    it has no id.
    """
    found: list[tuple[Any, BaseMessage]] = []
    is_earlier = False
    for item in reversed(list(items_in(value))):
        if is_earlier and not id_of(item):
            continue
        # Skip an item that cannot be converted. It is probably the graph's own data, which only looks like a
        # message.
        with suppress(ValueError, KeyError, TypeError, NotImplementedError):
            [message] = convert_to_messages([item])
            found.append((item, message))
            is_earlier |= message.type == "human"
    return found[::-1]
