"""Reports a task's usage, and waits while a rate limit or a budget has no capacity.

A long wait parks the task, which frees its slot on the worker and later replays the handler. A task is not
parked if the replay would repeat work that has already been paid for.
"""

import asyncio
import uuid
from collections import Counter
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from .._attempt.attempt import Attempt
from .._replay.scope import Reports, Scope, Wait
from .._shared.documents import UsageReport
from .._shared.errors import Fatal, MusterError
from .._shared.options import Amount
from .._shared.values import digest, now_ms
from .waits import wait_until

# A task keeps its slot during a wait of up to this length. A task that cannot be parked polls at this
# interval.
_SHORT_WAIT_MS = 2_000
# How often a step polls while other branches prevent its task from being parked.
_POLL_MS = 5_000
# The server never returns a longer wait for a rate limit. A longer wait means that a budget has asked a
# person whether to continue.
_RULE_WAIT_MS_MAX = 60_000
# How long a rate limit may keep a slot occupied in the middle of a step.
_IN_PLACE_WAIT_MS_MAX = 300_000

# True for steps that only record or deliver other work. Stopping them would lose work that is already paid
# for.
only_records: ContextVar[bool] = ContextVar("muster_only_records", default=False)


@contextmanager
def exempt_from_budget() -> Iterator[None]:
    """Lets the library's own steps begin although a budget is spent. They must not run the application's
    code.
    """
    token = only_records.set(True)
    try:
        yield
    finally:
        # The garbage collector closes an abandoned coroutine in another context.
        with suppress(ValueError):
            only_records.reset(token)


# The event loop keeps only weak references to its tasks.
_reporting: set[asyncio.Future[None]] = set()


async def uninterrupted(reporting: Awaitable[None]) -> None:
    """Finishes a report even if the caller is cancelled. Some frameworks cancel again at every `await`."""
    running = asyncio.ensure_future(reporting)
    _reporting.add(running)
    running.add_done_callback(_reporting.discard)
    await asyncio.shield(running)


async def _send(attempt: Attempt, report: UsageReport) -> None:
    attempt.is_spent = (await attempt.report_usage(report))["is_spent"]


async def use(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    if report := _report(attempt, _scope_of(attempt), amounts, is_acquiring=False):
        await _send(attempt, report)


async def acquire(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    attempt.raise_if_ended()
    scope = _scope_of(attempt)
    parkable = _if_parkable(scope)
    if report := _report(attempt, scope, amounts, is_acquiring=True):
        await _wait_for_room(attempt, parkable, report)


async def count(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    """Like `use`, but always counts the usage, because the caller knows that it is real even during a replay."""
    if (report := _new_report(attempt, amounts))["amounts"]:
        await uninterrupted(_send(attempt, report))


async def acquire_in_place(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    """Acquires capacity in the middle of work that parking would repeat.

    If a budget asks a person whether to continue, the work may finish without waiting for the answer.
    """
    attempt.raise_if_ended()
    report = _new_report(attempt, amounts)
    end_ms = now_ms() + _IN_PLACE_WAIT_MS_MAX

    while ms := await _ask(attempt, report):
        if ms > _RULE_WAIT_MS_MAX:
            await attempt.report_usage(report)
            return
        if now_ms() < end_ms:
            await asyncio.sleep(min(ms, _SHORT_WAIT_MS) / 1000)
        else:
            attempt.park_for(ms)
        attempt.raise_if_ended()


async def check_budget(attempt: Attempt, scope: Scope) -> None:
    """Waits until the budgets allow new work to begin."""
    if attempt.checks_budget and not only_records.get():
        await wait_for_budget(attempt, scope)


async def wait_for_budget(attempt: Attempt, scope: Scope) -> None:
    await _wait_for_room(attempt, _if_parkable(scope), {"id": str(uuid.uuid4())})


async def has_room(attempt: Attempt) -> bool:
    """Returns whether new work may begin. If not, a budget that is set to ask a person has opened its
    question.
    """
    return not await _ask(attempt, {"id": str(uuid.uuid4())})


def _scope_of(attempt: Attempt) -> Scope | None:
    """Returns the caller's scope, or None in a LangGraph node or an abandoned try. Usage there still counts."""
    try:
        return attempt.scope()
    except (asyncio.CancelledError, Fatal):
        return None


def _reports_of(scope: Scope) -> Reports:
    if not scope.reports or scope.reports.generation != scope.generation:
        scope.reports = Reports(scope.generation)
    return scope.reports


def _filled(given: Mapping[str, Amount | None]) -> dict[str, str]:
    return {meter: str(amount) for meter, amount in given.items() if amount is not None}


def _new_report(attempt: Attempt, given: Mapping[str, Amount | None]) -> UsageReport:
    scope = _scope_of(attempt)
    step = scope.operation.label if scope and scope.parent else None
    return {"id": str(uuid.uuid4()), "amounts": _filled(given), "step": step}


def _has_paid(scope: Scope) -> bool:
    """Returns whether a replay would repeat reported usage.

    A replay repeats all of a step, but only the part of the handler that follows its last operation.
    """
    last_order = _reports_of(scope).last_order
    return last_order is not None and (scope.parent is not None or last_order == scope.last_order)


def _if_parkable(scope: Scope | None) -> Scope | None:
    return None if not scope or any(map(_has_paid, scope.path)) else scope


def _is_passed_through(attempt: Attempt, scope: Scope) -> bool:
    """Returns whether an earlier attempt or task is known to have passed this point."""
    if scope.last_order:
        return scope.last_order <= attempt.last_inherited_order or (scope.is_replaying and not scope.parent)
    return any(record["attempt"] != attempt.number for record in attempt.replay.records.inside(scope.key))


def _report(
    attempt: Attempt, scope: Scope | None, given: Mapping[str, Amount | None], *, is_acquiring: bool
) -> UsageReport | None:
    """Builds a usage report, or returns None for code that a replay or a retry merely passes through again."""
    amounts = _filled(given)
    report: UsageReport = {"id": str(uuid.uuid4()), "amounts": amounts}
    if not scope:
        return report

    reports = _reports_of(scope)
    reports.has_acquired |= is_acquiring
    # A report that follows an operation may be about that operation's result, which a replay gets for free.
    is_real = scope.parent is not None and (reports.has_acquired or not scope.last_order)
    if not is_real and _is_passed_through(attempt, scope):
        return None

    if reports.last_order != scope.last_order:
        reports.last_order = scope.last_order
        reports.counts = Counter()
    failures = [scope.state.get("failures", 0), attempt.task.get("tries")] if scope.parent else []
    place = digest([scope.key, scope.last_order, failures, amounts])
    reports.counts[place] += 1
    report["ticket"] = f"{place}-{reports.counts[place]}"
    if scope.last_order and not is_real:
        report["id"] = report["ticket"]
    return report | {"step": scope.operation.label if scope.parent else None}


async def _wait_for_room(attempt: Attempt, parkable: Scope | None, report: UsageReport) -> None:
    while ms := await _ask(attempt, report):
        await _pause(attempt, parkable, ms)


async def pause_for_budget(attempt: Attempt, ms: int) -> None:
    """Waits before the caller repeats a request that a budget has rejected."""
    await _pause(attempt, _if_parkable(_scope_of(attempt)), ms)


async def _pause(attempt: Attempt, parkable: Scope | None, ms: int) -> None:
    if not parkable or parkable.open or parkable.wait or ms <= _SHORT_WAIT_MS:
        await asyncio.sleep(min(ms, _SHORT_WAIT_MS) / 1000)
    elif parkable.parent:
        await wait_until(attempt, parkable, Wait(until=attempt.replay.now() + ms, is_backoff=True), _POLL_MS)
    else:
        attempt.park_for(ms)
    attempt.raise_if_ended(parkable)


async def _ask(attempt: Attempt, report: UsageReport) -> int:
    """Asks the server for capacity. Returns 0 if it was granted, and otherwise the milliseconds to wait."""
    try:
        with attempt.ending_if_lost():
            answer = await attempt.report_usage({**report, "acquire": True})
            attempt.is_spent = answer["is_spent"]
            return answer["wait_ms"]
    except MusterError as error:
        if error.code != "budget_spent":
            raise
        attempt.fail_with(error)
    raise asyncio.CancelledError
