"""Declares, lists and deletes schedules, for a client and for a handler.

A *schedule* makes the server create a task at set times. A *rule* is a rate limit or a budget, which is
declared in the same way.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, tzinfo
from types import EllipsisType
from typing import Any

from .._shared.class_paths import pin_class_paths
from .._shared.encoding import to_json
from .._shared.errors import InvalidRequest, NotFound
from .._shared.values import Duration, Object, milliseconds, without_none
from .._typed.inputs import as_scheduled_input
from .._typed.task_type import Typed, encode_input, resolve
from .api import Api
from .submissions import task_request


def parse_timestamp(text: str) -> datetime:
    # Python 3.10 cannot parse the suffix "Z".
    return datetime.fromisoformat(text.replace("Z", "+00:00"))


@dataclass(frozen=True)
class ScheduledBy:
    """The schedule that started a task."""

    name: str
    due_at: datetime
    """The time at which this run was scheduled to start."""


def _invalid(message: str) -> InvalidRequest:
    return InvalidRequest(message, "invalid_payload")


def option_ms(name: str, duration: Duration) -> int:
    try:
        return milliseconds(duration)
    except (TypeError, ValueError, OverflowError) as error:
        raise InvalidRequest(f"{name}: {error}", "invalid_payload", {"field": name}) from None


def zone_name(zone: str | tzinfo | None) -> str | None:
    """Returns the time zone's name.

    The name is not validated here. The server does that, and its error explains what to use instead of a
    fixed offset.
    """
    return str(getattr(zone, "key", None) or zone) if isinstance(zone, tzinfo) else zone


async def declare(api: Api, path: str, request: Object, user: str | None = None) -> Object:
    """Creates or replaces a schedule or a rule, and logs the server's warnings about it."""
    declared: Object = await api.request("PUT", path, request, external_client=user)
    for warning in declared.get("warnings", ()):
        logging.getLogger("muster_agents").warning("%s: %s", declared["name"], warning)
    return declared


def _take_timing(options: Object) -> Object:
    """Removes and returns the schedule's own options, so that only the options of its task remain."""
    zone = options.pop("time_zone", None)
    alias = options.pop("timezone", None)
    if zone is not None and alias is not None:
        raise _invalid("`timezone` is an alias of `time_zone`: pass only one of them")

    timing = {name: options.pop(name, None) for name in ("cron", "at", "if_busy")}
    timing["time_zone"] = zone_name(alias if zone is None else zone)

    if isinstance(at := timing["at"], datetime):
        if at.utcoffset() is None and timing["time_zone"] is None:
            raise _invalid("`at` is a naive datetime: add a `tzinfo`, or set the schedule's `time_zone`")
        timing["at"] = at.isoformat()
    elif isinstance(at, date):
        if timing["time_zone"] is None:
            raise _invalid("`at` is a date without a time zone: set the schedule's `time_zone`")
        timing["at"] = datetime.combine(at, time.min).isoformat()
    elif isinstance(at, time | timedelta):
        raise _invalid("`at` must include a date: use `cron` for a daily time, or `after` for a delay")

    for name in ("every", "after", "latest", "late", "spread"):
        duration = options.pop(name, None)
        ms = options.pop(f"{name}_ms", None)
        if duration is not None and ms is not None:
            raise _invalid(f"`{name}_ms` and `{name}` set the same option: pass only one of them")
        if isinstance(ms, timedelta):
            duration = ms
        timing[f"{name}_ms"] = ms if duration is None else option_ms(name, duration)
    return without_none(**timing)


def schedule_request(
    target: "str | Typed", input: Any, conversation: str | EllipsisType | None, options: Mapping[str, Any]
) -> Object:
    """Builds the request for a schedule.

    If `conversation` is `...`, the schedule uses the conversation of the task that creates it.
    """
    task_options = dict(options)
    request = _take_timing(task_options)
    name, task_type = resolve(target)
    encoded = encode_input(task_type, input) if task_type else to_json(input)
    if conversation is not None:
        encoded = as_scheduled_input(
            encoded, is_typed=bool(task_type), has_options=task_options.get("options") is not None
        )

    task = task_request(name, encoded, task_options, is_typed=bool(task_type) and conversation is None)
    # Drop the random key and the trace context that `task_request` added. Otherwise all of the schedule's
    # tasks would have the same key and trace context.
    request["task"] = without_none(
        **{**task, "key": task_options.get("key"), "metadata": task_options.get("metadata")}
    )
    return request if conversation is ... else {**request, "conversation": conversation}


async def list_schedules(api: Api, path: str, user: str | None = None) -> list[Object]:
    return sorted(await api.items(path, external_client=user), key=lambda schedule: schedule["name"])


async def delete_schedule(api: Api, path: str, user: str | None = None) -> bool:
    try:
        await api.request("DELETE", path, external_client=user)
    except NotFound as error:
        if error.code != "not_found":
            raise
        return False
    return True


pin_class_paths(__name__, "muster_agents._schedules")
