"""Fails a task before its next model request if a budget limits what a model has not reported.

A *kind* of usage is `tokens`, which stands for every meter of tokens, or `cost`.

A replay skips finished requests and tools. So for each limited kind, two meters serve as *marks* for later attempts:
`<kind>_missing` says that a request has lacked it, and `<kind>_reported` that `task.use` has reported it. A step
that reports usage before any agent has run leaves no mark, but its record lists the meters.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from .._attempt.attempt import Attempt
from .._operations.meters import count_usage
from .._replay.records import state_of
from .._rest.api import path_of
from .failures import fail_task, fatal_error

_REMEDIES = {
    "tokens": "Use a model that reports its usage",
    "cost": "Pass run() a `cost` option that returns every model's cost, use a model that reports its usage",
}


@dataclass
class _Ledger:
    # The kinds that steps had reported when this attempt first needed the ledger.
    recorded: set[str]
    # The kinds that a request of this attempt has lacked.
    missing: set[str] = field(default_factory=set)
    # The task's meters on the server, and the kinds that a budget limits. They are read once, when they are needed.
    stored: set[str] | None = None
    limited: set[str] = field(default_factory=set)


_ledgers: WeakKeyDictionary[Attempt, _Ledger] = WeakKeyDictionary()


def kinds_of(meters: Iterable[str]) -> set[str]:
    return {"tokens" if meter.endswith("_tokens") else meter for meter in meters} & {"tokens", "cost"}


def _ledger_of(attempt: Attempt) -> _Ledger:
    if attempt not in _ledgers:
        records = list(attempt.replay.records.all())
        meters = [meter for record in records for meter in state_of(record).get("used", ())]
        _ledgers[attempt] = _Ledger(kinds_of(meters))
    return _ledgers[attempt]


def note_missing(attempt: Attempt, *kinds: str) -> None:
    """Call `store_marks` before the step ends."""
    _ledger_of(attempt).missing.update(kinds)


async def store_marks(attempt: Attempt) -> set[str]:
    """Stores the marks that the server lacks. Returns the limited kinds that are missing and not reported."""
    if not attempt.has_budget or attempt.has_ended:
        return set()
    ledger = _ledger_of(attempt)
    if ledger.stored is None:
        usage = await attempt.api.request("GET", f"{path_of('tasks', attempt.task['id'])}/usage")
        ledger.stored = set(usage["own"])
        ledger.limited = kinds_of(usage.get("limited", ()))

    missing = ledger.missing | {kind for kind in _REMEDIES if f"{kind}_missing" in ledger.stored}
    reported = kinds_of(attempt.own_reports) | ledger.recorded
    reported |= {kind for kind in _REMEDIES if f"{kind}_reported" in ledger.stored}

    blind = (missing - reported) & ledger.limited
    marks = {f"{kind}_missing" for kind in blind} | {f"{kind}_reported" for kind in reported & ledger.limited}
    await count_usage(attempt, dict.fromkeys(marks - ledger.stored, 1))
    ledger.stored |= marks
    return blind


async def fail_if_budget_is_blind(attempt: Attempt) -> None:
    if blind := await store_marks(attempt):
        kind = min(blind)
        message = (
            f"a budget limits the task's {kind}, but a model request has not reported that amount. "
            f"{_REMEDIES[kind]}, and start every agent with run(). Or report `{kind}` with `use`"
        )
        fail_task(attempt, fatal_error(message, "usage_missing"))
