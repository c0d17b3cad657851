"""Finds tasks by a filter, and retries, cancels, answers or notifies all of them."""

import uuid
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from typing import Any, Literal, TypedDict

from .._rest.api import Api
from .._shared.class_paths import pin_class_paths
from .._shared.encoding import to_json
from .._shared.errors import Conflict
from .._shared.option_names import check_option_names
from .._shared.options import Tags
from .._shared.values import Object, as_text, milliseconds

BulkAction = Literal["retry", "cancel", "release", "answer"]
"""The action that `bulk` applies to each matching task."""


class QuestionFilter(TypedDict, total=False):
    """Filters questions by the properties of the task that asked them.

    `created_after` and `created_before` also accept a date string, or a duration such as "2h", which means two hours
    ago.
    """

    capability: str
    created_after: date | timedelta | str
    created_before: date | timedelta | str
    tags: Tags
    user: str


# Python 3.10 lacks NotRequired, so the optional fields of a question are in a base class.
class _QuestionDetails(TypedDict, total=False):
    prompt: str
    schema: Object
    """The JSON Schema that describes a valid answer."""
    extra: Object
    """Additional fields, including protocol-specific fields.

    If the question asks for a higher budget, `extra` contains `{"budget": {"total": ..., "more": ...}}`. `total` is the
    current budget, and `more` is the requested increase. Both have the form `{"cost": "2.00"}`.
    """


class OpenQuestion(_QuestionDetails):
    """An unanswered question that is addressed to your staff.

    Answer it with `client.task(task_id).answer(id, value)`.
    """

    id: str
    kind: Literal["approval", "input", "tool"]
    to: Literal["owner", "provider"]
    task_id: str
    """The id of the task that asked the question.

    The fields `capability`, `external_client`, `tags` and `created_at` describe the task that asked the question.
    """
    capability: str
    external_client: str | None
    tags: dict[str, str]
    created_at: str


class TaskFilter(TypedDict, total=False):
    """The filters for selecting tasks.

    `created_after` and `created_before` also accept a date string, or a duration such as "2h", which means two hours
    ago.
    """

    capability: str
    created_after: date | timedelta | str
    created_before: date | timedelta | str
    error_type: str
    """The `type` of the task's error."""
    failed_step: str
    """The name of the step that caused the task to fail."""
    status: str
    """`pending`, `in_progress`, `completed`, `failed` or `cancelled`."""
    tags: Tags
    user: str


@dataclass(frozen=True)
class BulkResult:
    """The progress of a bulk action."""

    matching: int
    """The number of tasks that matched when the action started. The count is capped at 10,000."""
    done: int = 0
    """The number of tasks to which the action has been applied."""
    refused: tuple[Object, ...] = ()
    """The tasks for which the action was rejected. Each entry has a `task_id`, a `code` and a `message`."""


def _filter_text(value: Any) -> str:
    if isinstance(value, timedelta):
        return f"{milliseconds(abs(value))}ms"
    return as_text(to_json(value.astimezone() if isinstance(value, datetime) else value))


def filter_fields(
    filters: Mapping[str, Any], names: Collection[str] = TaskFilter.__optional_keys__
) -> Object:
    check_option_names("this query", filters, names)
    fields = {}
    for name, value in filters.items():
        # If such a filter were ignored, the call would select more tasks than the caller meant.
        if value is None:
            raise TypeError(f"{name}=None is not a valid task filter: the value must not be None")
        fields["external_client" if name == "user" else name] = _filter_text(value)
    return fields


async def bulk(
    api: Api,
    action: Object,
    filters: Mapping[str, Any],
    dry_run: bool,
    on_progress: Callable[[BulkResult], object] | None,
) -> BulkResult:
    request = {**action, **filter_fields(filters), "dry_run": dry_run}
    result = None
    while True:
        page = await api.request("POST", "/api/v1/tasks/bulk", request)
        result = result or BulkResult(page["matching"])
        result = BulkResult(result.matching, result.done + page["done"], (*result.refused, *page["refused"]))
        if on_progress:
            on_progress(result)
        request["cursor"] = page["cursor"]
        if not page["cursor"]:
            return result


def event_request(name: str, body: Any, key: str | None) -> Object:
    """Builds the request for an event.

    If the caller passes no idempotency key, a random key is used, so that the library can safely retry the
    request.
    """
    return {"name": name, "body": to_json(body), "key": key or uuid.uuid4().hex}


async def notify(api: Api, tags: Tags, event: Object) -> int:
    request = {**event, "tags": to_json(dict(tags))}
    count = 0
    rejections = []
    while True:
        page = await api.request("POST", "/api/v1/events", request)
        count += int(page["tasks"])
        rejections += page["refused"]
        request["cursor"] = page["cursor"]
        if not page["cursor"]:
            break

    if rejections:
        message = (
            f"{count} tasks received the event, but {len(rejections)} rejected it: {rejections[0]['message']}"
        )
        raise Conflict(message, rejections[0]["code"], {"refused": rejections})
    return count


# Step records and pickles store these classes under the name of their former module.
pin_class_paths(__name__, "muster_agents._selection")
