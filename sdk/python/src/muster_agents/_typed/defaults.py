"""Gives a replay the same typed input as the first attempt, although a default may be the time or a random value."""

import copy
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from .._shared.encoding import is_model
from .codecs import items_of
from .inputs import find_input
from .misspelt_fields import optional_field_names
from .task_type import TaskType, decode_input

# The path of a field, and the value that it got.
Default = tuple[list[str | int], Any]

# Pydantic writes this in place of a secret, whose default must therefore be computed again.
_MASKED_SECRET = "*" * 10


def filled_defaults(task_type: TaskType, task_input: Any, decoded: Any) -> list[Default]:
    """Returns the optional fields that the client has not sent, with the values that they have got.

    Any other field has been added by the application's code, and may hold a secret.
    """
    codec = task_type._input
    if not (optional_names := optional_field_names(codec.schema)):
        return []
    # The application's validators and serializers run here. Their errors must not fail a task whose input is valid.
    with suppress(Exception):
        added = _added_fields(_sent_value(task_type, task_input), codec.write(decoded), [])
        return [(path, value) for path, value in added if path[-1] in optional_names]
    return []


def read_with_defaults(task_type: TaskType, task_input: Any, defaults: list[Default]) -> Any:
    """Decodes the input with the defaults of the first attempt, or else with today's."""
    decoded = decode_input(task_type, task_input)
    # Validators treat a value that is sent differently from a default, so send only those that have changed.
    current = {tuple(path): value for path, value in filled_defaults(task_type, task_input, decoded)}
    if changed := [(path, value) for path, value in defaults if current.get(tuple(path)) != value]:
        with suppress(Exception):
            value = copy.deepcopy(_sent_value(task_type, task_input))
            for (*parents, name), default in changed:
                container = value
                for parent in parents:
                    container = container[parent]
                container[name] = default
            restored = task_type._input.read(value)
            _copy_fields_set(decoded, restored)
            return restored
    return decoded


def _copy_fields_set(source: Any, target: Any) -> None:
    """Keeps the restored defaults from counting as sent, for example in `model_dump(exclude_unset=True)`."""
    if is_model(type(source)) and type(target) is type(source):
        target.model_fields_set.intersection_update(source.model_fields_set)
    source_items = items_of(source)
    for name, item in items_of(target).items():
        _copy_fields_set(source_items.get(name), item)


def _sent_value(task_type: TaskType, task_input: Any) -> Any:
    sent, _ = find_input(task_input, lambda value: (value, task_type._input.read(value)))
    return sent


def _added_fields(sent: Any, written: Any, path: list[str | int]) -> Iterator[Default]:
    if isinstance(sent, dict) and isinstance(written, dict):
        for name, value in written.items():
            if name in sent:
                yield from _added_fields(sent[name], value, [*path, name])
            elif value is not None and _MASKED_SECRET not in str(value):
                yield [*path, name], value
    elif isinstance(sent, list) and isinstance(written, list) and len(sent) == len(written):
        for index, (sent_item, item) in enumerate(zip(sent, written, strict=True)):
            yield from _added_fields(sent_item, item, [*path, index])
