"""Replays the runs of pydantic-ai that have records of format 0 or 1.

A run that began in a checkpoint had no step for its output function, and no check of its capabilities (plugins).
Up to 80a154e, a compaction was not a step, and a change to `deps` was recorded only as a digest.
"""

import dataclasses
import enum
import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.exceptions import ModelRetry, ToolFailed

from .._replay.digests import digest_of_arguments
from .._replay.record_matching import PARTIAL_PREFIX
from .._replay.records import Record, Records
from .._shared.encoding import SCALARS, is_model
from .._shared.values import Object
from .checkpoint import is_from_checkpoint

# 0.2.0 wrote this in place of the digest of a value whose changes are in the record's state.
_RECORDED = "recorded"


def began_in_checkpoint(records: Records) -> bool:
    return any(record.get("name") == "model" and is_from_checkpoint(record) for record in records.all())


def converted_response(recorded: object) -> Object | None:
    """Converts the result of a model's step if it is a list with only the response. Otherwise returns None."""
    return {"response": recorded[0], "shown": True} if isinstance(recorded, list) else None


def is_bare_tool_result(recorded: Mapping[str, object]) -> bool:
    """Returns whether the result of a tool's step is only a `ToolReturn`, or the message of an error."""
    return "result" not in recorded


def bare_tool_result(
    recorded: Object, load: Callable[[Object], Any], mark_unrepeatable: Callable[[], None]
) -> Any:
    """Returns or raises what the tool did. `load` decodes a `ToolReturn`."""
    if "retry" in recorded:
        raise ModelRetry(recorded["retry"])
    mark_unrepeatable()
    if "failed" in recorded:
        raise ToolFailed(recorded["failed"])
    return load(recorded)


def has_request_without(name: str, unreached: Iterable[Record], identity: str, request_count: int) -> bool:
    """Returns whether an earlier attempt sent a run's next request, but recorded no step `name` before it."""
    recorded = {
        (record["name"], (record.get("digest") or "").removeprefix(PARTIAL_PREFIX)) for record in unreached
    }
    own_digest = digest_of_arguments((identity, request_count), {})
    next_digest = digest_of_arguments((identity, request_count + 1), {})
    # A record from a checkpoint has no digest.
    has_next_request = ("model", next_digest) in recorded or ("model", "") in recorded
    return has_next_request and (name, own_digest) not in recorded


def unrepeated_change(changed: Mapping[str, str], ctx: RunContext[Any]) -> str | None:
    """Returns the name of a value that does not have the digest that a step left it with."""
    for name, value in {"`deps`": ctx.deps, "`metadata`": ctx.metadata}.items():
        digest = changed.get(name, _RECORDED)
        if (
            digest != _RECORDED
            and digest != hashlib.sha256(_describe(value, set()).encode()).hexdigest()[:24]
        ):
            return name
    return None


def _describe(value: Any, ancestors: set[int]) -> str:
    """Describes plain data, dataclasses and models for hashing. Other objects, such as clients, are ignored."""
    if value is None or isinstance(value, (str, bytes, bytearray, int, float, enum.Enum, *SCALARS)):
        return ascii(value)
    if id(value) in ancestors:
        return "?"

    ancestors = ancestors | {id(value)}
    if isinstance(value, list | tuple):
        return f"[{','.join(_describe(item, ancestors) for item in value)}]"
    # The order of a set varies from process to process.
    if isinstance(value, set | frozenset):
        return f"{{{','.join(sorted(_describe(item, ancestors) for item in value))}}}"
    if isinstance(value, dict):
        items = (
            f"{_describe(key, ancestors)}:{_describe(item, ancestors)}" for key, item in list(value.items())
        )
        return f"{{{','.join(sorted(items))}}}"
    if is_model(type(value)):
        return _describe(vars(value) | (value.model_extra or {}), ancestors)
    if dataclasses.is_dataclass(type(value)):
        return _describe(
            {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}, ancestors
        )
    return "?"
