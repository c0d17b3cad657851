"""Reports what a task uses, and waits while its rules or its budget have no room."""

import asyncio
import uuid
from collections import Counter
from collections.abc import Mapping

from ._attempt import Attempt
from ._errors import Fatal, MusterError
from ._options import Amount
from ._scope import Scope, Wait
from ._values import Object, digest, now_ms
from ._waits import wait_until

# A task keeps its slot for a wait up to this long. One that cannot be parked asks again so often.
_SHORT_WAIT_MS = 2_000


async def use(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    if report := _report(attempt, _scope_of(attempt), amounts):
        attempt.is_spent = (await attempt.report_usage(report))["is_spent"]


async def acquire(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    attempt.raise_if_ended()
    scope = _scope_of(attempt)
    # After parking, the code since the scope's last operation runs again, and so would what it has paid for.
    may_park = scope is not None and not _reports_at(attempt, scope).total()
    if report := _report(attempt, scope, amounts):
        await _wait_for_room(attempt, scope if may_park else None, report)


async def check_budget(attempt: Attempt, scope: Scope | None) -> None:
    """Before new work begins. Without a scope, the task keeps its slot while it waits."""
    if attempt.is_spent:
        await _wait_for_room(attempt, scope, {"id": str(uuid.uuid4())})


def _scope_of(attempt: Attempt) -> Scope | None:
    """None in a graph's node, and in a try that is over. What those use is paid for all the same."""
    try:
        return attempt.scope()
    except (asyncio.CancelledError, Fatal):
        return None


def _reports_at(attempt: Attempt, scope: Scope) -> Counter[str]:
    place = (scope.generation, scope.last_order)
    if scope.reports[0] != place:
        scope.reports = (place, Counter())
    return scope.reports[1]


def _is_passed_through(attempt: Attempt, scope: Scope) -> bool:
    """Whether an earlier attempt or task is known to have got beyond this point of the scope."""
    if scope.last_order:
        return scope.is_replaying or scope.last_order <= attempt.last_inherited_order
    return any(record["attempt"] != attempt.number for record in attempt.replay.records.inside(scope.key))


def _report(attempt: Attempt, scope: Scope | None, given: Mapping[str, Amount | None]) -> Object | None:
    """None for code that a replay or a retry only passes through."""
    amounts = {meter: str(amount) for meter, amount in given.items() if amount is not None}
    report: Object = {"id": str(uuid.uuid4()), "amounts": amounts}
    if not scope:
        return report
    if _is_passed_through(attempt, scope):
        return None
    reports, place = _reports_at(attempt, scope), digest([scope.key, scope.last_order, amounts])
    reports[place] += 1
    report["ticket"] = f"{place}-{reports[place]}"
    if scope.last_order:
        # It may be about the result of that operation, which a replay gets without paying again.
        report["id"] = report["ticket"]
    return report | {"step": scope.operation.label if scope.parent else None}


async def _wait_for_room(attempt: Attempt, parkable: Scope | None, report: Object) -> None:
    while ms := await _ask(attempt, report):
        if not parkable or parkable.open or parkable.wait or ms <= _SHORT_WAIT_MS:
            await asyncio.sleep(min(ms, _SHORT_WAIT_MS) / 1000)
        elif parkable.parent:
            await wait_until(attempt, parkable, Wait(until=now_ms() + ms, is_backoff=True))
        else:
            attempt.park_for(ms)
        attempt.raise_if_ended(parkable)


async def _ask(attempt: Attempt, report: Object) -> int:
    """Returns how long to wait."""
    try:
        with attempt.ending_if_lost():
            answer = await attempt.report_usage({**report, "acquire": True})
            attempt.is_spent = answer["is_spent"]
            return int(answer["wait_ms"])
    except MusterError as error:
        if error.code != "budget_spent":
            raise
        attempt.fail_with(error)
    raise asyncio.CancelledError
