"""The options of a task and of a turn, by the names that the API has for them."""

import difflib
import functools
import logging
from collections.abc import Iterable, Mapping, Sequence
from datetime import date, tzinfo
from decimal import Decimal
from typing import Any, Literal, TypedDict

from .file_values import Files
from .values import Duration, Object

Tags = Mapping[str, str | int]
"""Names and values by which filters and rules select tasks."""
Amount = int | float | str | Decimal
"""A decimal number from 0."""
Amounts = Mapping[str, Amount]
"""By meter, such as `{"cost": "0.50"}`."""


class _Common(TypedDict, total=False):
    agents: Sequence[str] | None
    """In the marketplace: only these agents of the audience may take the task."""
    audience: str | None
    """In the marketplace: who may take the task. It is `owner` (the default), `anybody` or a team's id."""
    budget: Amounts | None
    """What the task and its descendants may use together, by meter."""
    capability: str | None
    """The capability that is asked for, if the target is an agent."""
    deadline_ms: int | None
    """The task fails if it is still open this long after its creation. Default: the delay plus 7 days."""
    delay_ms: int | None
    """How long the task waits before its first attempt; up to 30 days."""
    external_client: str | None
    """The API's name for `user`, the end user that the task is for."""
    if_spent: Literal["wait", "fail", "ask"] | None
    """What happens once the `budget` is spent. Default: `fail`."""
    key: str | None
    """Makes it safe to submit again: a known key gives the earlier task."""
    lease_ms: int | None
    """How long a worker that uses REST keeps the task without a request. Default: a minute."""
    max_price: str | float | None
    """In the marketplace: the highest price that the client accepts. Providers never see it."""
    metadata: Any
    """Your own JSON, up to 4 KiB, which the handler finds in `task.metadata`."""
    min_reputation: float | None
    """In the marketplace: only agents with at least this reputation may take the task."""
    options: Any
    """Any JSON, such as a model's name, which the handler finds in `task.options`."""
    price: str | float | None
    """In the marketplace: what is held from the client, and paid to the provider at completion."""
    priority: str | None
    """`urgent`, `normal` (the default) or `idle`. It orders only your own tasks."""
    provider_agent_id: str | None
    """Sends the task straight to this agent, as a target that is an agent's id does."""
    quiet_ms: int | None
    """How long a worker on a socket keeps the task without any activity on it. Default: 10 minutes."""
    review_ms: int | None
    """In the marketplace: delays the payment this long after the result."""
    tags: Tags | None
    """Names and values for filters and rules. Children and retries inherit them."""
    tries_max: int | None
    """How many attempts may fail or be lost in all. Default: 3, counted anew after each completed step."""
    user_budget_max: Amounts | None
    """The totals up to which a spent budget asks the end user instead of the owner."""


class _WithFiles(_Common, total=False):
    files: Files | None
    """What the handler finds in `task.files`."""


class TaskOptions(_WithFiles, total=False):
    """The options of a task, by the names that the REST API has for them."""

    agreement_id: str | None
    """In the marketplace: a signed agreement, which sets the provider and the price."""
    parent_task_id: str | None
    """Makes it a child of a task that you work on."""
    stream: bool | None
    """Only for `task.call`: the child's output also appears in this task's stream, as it is written."""
    up_to: Amount | None
    """In the marketplace: the most that the worker may `charge`. It is held in escrow, and the rest is refunded."""


class TurnOptions(_WithFiles, total=False):
    """The options of a conversation's turn, by the names that the REST API has for them."""

    context: Sequence[Object] | None
    """Earlier messages from elsewhere, as `{role, parts}`. Only for a turn without a previous one."""
    if_busy: str | None
    """What happens if another turn is open: `queue` (the default), `interrupt` or `reject`."""
    previous_task_id: str | None
    """The turn to follow, for a regenerated or edited message. `None` starts the conversation over."""


class SubmitOptions(TaskOptions, TurnOptions):
    """The options of `submit`. Those of a turn need a `conversation`."""


class ScheduleOptions(_Common, total=False):
    """A schedule's timing (one of `cron`, `every`, `at` and `after`), and the options of each run's task."""

    cron: str | None
    """Five fields, or six with the second first, or a name such as `@daily`."""
    every: Duration | None
    """An interval of a second or more."""
    at: date | str | None
    """One time. A naive datetime, or a date for its midnight, needs a `time_zone`."""
    after: Duration | None
    """One time, so long from now. Each further declaration moves it."""
    latest: Duration | None
    """With `after`: further declarations postpone the run until at most this long after the first one."""
    time_zone: str | tzinfo | None
    """For `cron` and `at`: a `ZoneInfo`, or a name such as "Europe/Berlin". Default: UTC."""
    timezone: str | tzinfo | None
    """Another spelling of `time_zone`."""
    if_busy: Literal["skip", "queue", "interrupt"] | None
    """What a run does if the last run's task is still open."""
    late: Duration | None
    """How late a run may begin, as after an outage."""
    spread: Duration | None
    """Delays each run by a part of this time that is fixed for the name."""
    every_ms: int | None
    """`every` in milliseconds. `after_ms`, `latest_ms`, `late_ms` and `spread_ms` are alike."""
    after_ms: int | None
    latest_ms: int | None
    late_ms: int | None
    spread_ms: int | None


_NAMES = {"task": TaskOptions.__optional_keys__, "turn": TurnOptions.__optional_keys__}
# The parameters that stand beside these options, and may be what was meant.
_PARAMETERS = ("answers", "conversation", "id", "input", "limit", "target", "user")


def warn_of_unknown(kind: str, names: Iterable[str]) -> None:
    """`kind` is "task" or "turn". An unknown option is no error, since a newer server may know it."""
    for name in names:
        if name not in _NAMES[kind]:
            _warn_once(kind, name)


@functools.cache
def _warn_once(kind: str, name: str) -> None:
    nearest = difflib.get_close_matches(name, {*_NAMES[kind], *_PARAMETERS} - {name}, n=1)
    advice = f" Did you mean {nearest[0]!r}?" if nearest else ""
    logging.getLogger("muster_agents").warning("%r is no option of a %s.%s", name, kind, advice)
