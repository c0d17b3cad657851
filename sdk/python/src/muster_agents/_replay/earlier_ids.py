"""Rebuilds a value as the tasks before a retry would have built it, with their own ids."""

import json
from collections.abc import Sequence
from typing import Any


def with_earlier_ids(task_ids: Sequence[str], value: Any) -> list[Any]:
    """Returns a JSON value with each earlier id in place of this task's id, newest first.

    `task_ids` begins with this task's id. The list is empty if the value does not contain that id.
    """
    own_id, *earlier_ids = task_ids
    if not earlier_ids:
        return []
    text = json.dumps(value)
    if own_id not in text:
        return []

    return [json.loads(text.replace(own_id, earlier_id)) for earlier_id in earlier_ids]
