"""Fails a task before its next model request if a budget limits what a model has not reported.

A *kind* of usage is `tokens`, which stands for every meter of tokens, or `cost`.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from .._attempt.attempt import Attempt
from .._operations.meters import count_usage
from .._rest.api import path_of
from .._shared.errors import NotFound, Unauthorized
from .failures import fail_task, fatal_error

# The meter of the agents that have run outside the adapter. A replay skips the tool that ran such an agent, so only
# this meter tells a later attempt that the task's totals are too low.
UNCOUNTED_RUNS = "uncounted_runs"
# The meter that tells a later attempt that the application has reported usage, perhaps in a step that a replay skips.
_SELF_REPORTED = "self_reported"


@dataclass
class _Uncounted:
    # The kinds that may be missing, and that no check has found harmless yet.
    kinds: set[str] = field(default_factory=set)
    harmless_kinds: set[str] = field(default_factory=set)
    has_checked_earlier_attempts: bool = False
    has_recorded_own_report: bool = False


_by_attempt: WeakKeyDictionary[Attempt, _Uncounted] = WeakKeyDictionary()


def note_uncounted(attempt: Attempt, model: str | None, *kinds: str) -> None:
    attempt.warn("usage_missing", model)
    _by_attempt.setdefault(attempt, _Uncounted()).kinds.update(kinds)


async def record_own_report(attempt: Attempt) -> None:
    """Exempts later attempts too, if the application has reported usage in this one."""
    uncounted = _by_attempt.setdefault(attempt, _Uncounted())
    if attempt.has_budget and attempt.own_usage_report_count and not uncounted.has_recorded_own_report:
        await count_usage(attempt, {_SELF_REPORTED: 1})
        uncounted.has_recorded_own_report = True


async def fail_if_budget_is_blind(attempt: Attempt) -> None:
    # An application that reports usage itself makes up for its model.
    if not attempt.has_budget or attempt.own_usage_report_count:
        return

    uncounted = _by_attempt.setdefault(attempt, _Uncounted())
    if not uncounted.has_checked_earlier_attempts:
        uncounted.has_checked_earlier_attempts = True
        uncounted.kinds |= await _kinds_that_earlier_attempts_lack(attempt)

    if not (kinds := uncounted.kinds - uncounted.harmless_kinds):
        return
    limited = kinds & await _limited_kinds(attempt)
    if limited and _SELF_REPORTED not in (await _usage_of(attempt, attempt.task["id"]))["own"]:
        message = (
            f"a budget limits the task's {min(limited)}, but a model request has not reported that amount. Use a "
            "model that reports its usage, start every agent with run(), return every model's cost from `cost`, or "
            "report the amount with `use`"
        )
        fail_task(attempt, fatal_error(message, "usage_missing"))
    uncounted.harmless_kinds |= kinds


async def _kinds_that_earlier_attempts_lack(attempt: Attempt) -> set[str]:
    task: Any = attempt.task
    if not any(warning["code"] == "usage_missing" for warning in task.get("warnings", ())):
        return set()
    meters = (await _usage_of(attempt, task["id"]))["own"]
    return {"tokens", "cost"} - _kinds_of(() if UNCOUNTED_RUNS in meters else meters)


async def _limited_kinds(attempt: Attempt) -> set[str]:
    """A claim says only that some budget applies, so this reads the owner's rules and the nearest task's budget."""
    meters: list[str] = []
    with suppress(Unauthorized):
        rules = await attempt.api.request("GET", "/api/v1/rules")
        meters += [meter for rule in rules if rule.get("then") for meter in rule.get("use") or ()]

    task: Any = attempt.task
    # The worker cannot read another owner's tasks.
    with suppress(NotFound, Unauthorized):
        while not (budget := (await _usage_of(attempt, task["id"]))["budget"]) and task.get("parent_task_id"):
            task = await attempt.api.request("GET", path_of("tasks", task["parent_task_id"]))
        meters += budget or ()
    return _kinds_of(meters)


async def _usage_of(attempt: Attempt, task_id: str) -> Any:
    return await attempt.api.request("GET", f"{path_of('tasks', task_id)}/usage")


def _kinds_of(meters: Iterable[str]) -> set[str]:
    return {"tokens" if meter.endswith("_tokens") else meter for meter in meters} & {"tokens", "cost"}
