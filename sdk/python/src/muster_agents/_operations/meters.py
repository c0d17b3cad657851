"""Reports a task's usage, and waits while a rate limit or a budget (a spending limit) has no capacity.

Usage is added to *meters*, which are named counters such as `tokens`. A handler can report usage afterwards,
or *acquire* it in advance and wait until the limits allow it.

A long wait *parks* the task. The task is not parked if the replay would repeat work that was paid for.

A replay repeats the code outside steps, so a report from there counts in every attempt. Inside a step, a report
that follows a finished operation counts once. It is identified by the step (`scope`), and the last operation that
ended in that step (`last_order`).
"""

import asyncio
import uuid
from collections import Counter
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager
from weakref import WeakSet

from .._attempt.attempt import Attempt
from .._attempt.attempt_vars import AttemptVar
from .._replay.scope import Scope, UsageReports, Wait
from .._shared.documents import UsageReport
from .._shared.errors import Fatal, MusterError
from .._shared.options import Amount
from .._shared.values import digest
from .waits import wait_until

# If a wait for capacity is no longer than this, the task stays on the worker. A task that cannot be parked
# asks for capacity again at this interval.
_SHORT_WAIT_MS = 2_000
# How often a step polls while other branches prevent its task from being parked.
_POLL_MS = 5_000

# True for the library's steps that only record or deliver other work. A budget does not stop these steps,
# because that would lose work that is already paid for.
is_budget_exempt = AttemptVar("muster_only_records", default=False)


@contextmanager
def exempt_from_budget(attempt: Attempt) -> Iterator[None]:
    """Lets the library's own steps begin even if a budget is spent.

    Do not use this for a step that runs the application's code.
    """
    with is_budget_exempt.within(attempt, True):
        yield


# The attempts that cannot be parked while they wait for capacity. The test kit answers their budgets' questions.
waiting_on_worker: WeakSet[Attempt] = WeakSet()

# Keeps the running reports from being garbage collected. The event loop has only weak references to its
# tasks.
_running_reports: set[asyncio.Future[None]] = set()


async def uninterrupted(reporting: Awaitable[None]) -> None:
    """Finishes a usage report even if the caller is cancelled.

    A `finally` block would not be enough, because some frameworks repeat the cancellation at every `await`.
    """
    running = asyncio.ensure_future(reporting)
    _running_reports.add(running)
    running.add_done_callback(_running_reports.discard)
    await asyncio.shield(running)


async def _send_report(attempt: Attempt, report: UsageReport) -> None:
    attempt.is_budget_spent = (await attempt.report_usage(report))["is_spent"]


# These counts are included in the input or output tokens, and many providers omit them if they are 0.
_TOKEN_DETAILS = ("cached_tokens", "cache_write_tokens", "reasoning_tokens")


def _warn_of_missing_amounts(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    """An amount of None is accepted, because model providers sometimes omit their token counts."""
    for meter, amount in amounts.items():
        if amount is None and meter not in _TOKEN_DETAILS:
            attempt.warn("usage_missing", meter)


async def use(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    used = [meter for meter, amount in amounts.items() if amount]
    attempt.own_reports += used
    scope = _current_scope(attempt)
    if used and scope and scope.parent:
        # A replay skips the step, so an adapter learns of the report from the step's record.
        scope.state["used"] = sorted({*scope.state.get("used", ()), *used})

    _warn_of_missing_amounts(attempt, amounts)
    if report := _report_unless_replayed(attempt, scope, amounts, is_acquiring=False):
        await _send_report(attempt, report)
    if attempt.after_own_report:
        await attempt.after_own_report(attempt)


async def acquire(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    attempt.raise_if_ended()
    _warn_of_missing_amounts(attempt, amounts)
    scope = _current_scope(attempt)
    parkable_scope = _if_parkable(attempt, scope)
    if report := _report_unless_replayed(attempt, scope, amounts, is_acquiring=True):
        await _wait_for_capacity(attempt, parkable_scope, report)


async def count_usage(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    """Like `use`, but counts the usage even during a replay. The caller knows that the usage is new."""
    if (report := _new_report(attempt, amounts))["amounts"]:
        await uninterrupted(_send_report(attempt, report))


async def acquire_mid_step(attempt: Attempt, amounts: Mapping[str, Amount | None]) -> None:
    """Waits for capacity on the worker, because parking would make a replay repeat the step's earlier work."""
    attempt.raise_if_ended()
    await _wait_for_capacity(attempt, None, _new_report(attempt, amounts))


async def check_budget(attempt: Attempt, scope: Scope) -> None:
    """Waits until the budgets allow new work to begin."""
    if attempt.checks_budget and not is_budget_exempt.get(attempt):
        await wait_for_budget(attempt, scope)


async def wait_for_budget(attempt: Attempt, scope: Scope) -> None:
    await _wait_for_capacity(attempt, _if_parkable(attempt, scope), {"id": str(uuid.uuid4())})


async def has_budget_capacity(attempt: Attempt) -> bool:
    """Returns whether the budgets allow new work to begin.

    If they do not, a budget that asks a person for approval opens its question as a side effect.
    """
    return not await _try_acquire(attempt, {"id": str(uuid.uuid4())})


def _current_scope(attempt: Attempt) -> Scope | None:
    """Returns the caller's scope, or None if the caller is in a LangGraph node or in an abandoned try.

    This does not raise an error in those places, because their usage must still be counted.
    """
    try:
        return attempt.scope()
    except (asyncio.CancelledError, Fatal):
        return None


def _reports_of(scope: Scope) -> UsageReports:
    if not scope.usage_reports or scope.usage_reports.generation != scope.generation:
        scope.usage_reports = UsageReports(scope.generation)
    return scope.usage_reports


def _amounts_as_text(raw_amounts: Mapping[str, Amount | None]) -> dict[str, str]:
    return {meter: str(amount) for meter, amount in raw_amounts.items() if amount is not None}


def _new_report(attempt: Attempt, raw_amounts: Mapping[str, Amount | None]) -> UsageReport:
    scope = _current_scope(attempt)
    step = scope.operation.label if scope and scope.parent else None
    return {"id": str(uuid.uuid4()), "amounts": _amounts_as_text(raw_amounts), "step": step}


def _would_repeat_usage(scope: Scope) -> bool:
    """Returns whether a replay of the scope would repeat paid work, or acquire again and so never get further."""
    reports = _reports_of(scope)
    if scope.parent:
        return reports.last_order is not None
    return reports.has_acquired or reports.last_order == scope.last_order


def _if_parkable(attempt: Attempt, scope: Scope | None) -> Scope | None:
    """Parking repeats nothing if the worker keeps the task, as it does inside a step of the application."""
    if not scope:
        return None
    is_kept = not attempt.replay.unrepeatable_steps.isdisjoint(scope.path)
    return scope if is_kept or not any(map(_would_repeat_usage, scope.path)) else None


def _report_unless_replayed(
    attempt: Attempt, scope: Scope | None, raw_amounts: Mapping[str, Amount | None], *, is_acquiring: bool
) -> UsageReport | None:
    """Builds a usage report. Returns None if an earlier attempt or task already reported this usage."""
    amounts = _amounts_as_text(raw_amounts)
    report: UsageReport = {"id": str(uuid.uuid4()), "amounts": amounts}
    if not scope:
        return report

    reports = _reports_of(scope)
    reports.has_acquired |= is_acquiring
    # A step often runs an operation, and then reports what the operation used. A replay skips the operation but
    # still reaches the report, which would count the usage twice. That is ruled out if the step has acquired
    # capacity, or if no operation has ended in the step yet.
    is_new_usage = not scope.parent or reports.has_acquired or not scope.last_order
    if not is_new_usage and scope.last_order <= attempt.last_inherited_order:
        return None

    if reports.last_order != scope.last_order:
        reports.last_order = scope.last_order
        reports.counts = Counter()
    failures = [scope.state.get("failures", 0), attempt.task.get("tries")] if scope.parent else []
    report_hash = digest([scope.key, scope.last_order, failures, amounts])
    reports.counts[report_hash] += 1
    # The ticket is the same when a replay makes this report again, so a waiting request keeps its position in
    # the server's queue.
    report["ticket"] = f"{report_hash}-{reports.counts[report_hash]}"
    if not is_new_usage:
        report["id"] = report["ticket"]
    return report | {"step": scope.operation.label if scope.parent else None}


async def _wait_for_capacity(attempt: Attempt, parkable_scope: Scope | None, report: UsageReport) -> None:
    while ms := await _try_acquire(attempt, report):
        await _pause(attempt, parkable_scope, ms)


async def pause_for_budget(attempt: Attempt, ms: int) -> None:
    """Waits before the caller repeats a request that a budget has rejected."""
    await _pause(attempt, _if_parkable(attempt, _current_scope(attempt)), ms)


async def _pause(attempt: Attempt, parkable_scope: Scope | None, ms: int) -> None:
    if not parkable_scope:
        waiting_on_worker.add(attempt)
    if not parkable_scope or parkable_scope.open_children or parkable_scope.wait or ms <= _SHORT_WAIT_MS:
        await asyncio.sleep(min(ms, _SHORT_WAIT_MS) / 1000)
    elif parkable_scope.parent:
        wait = Wait(until=attempt.replay.now() + ms, is_backoff=True, is_for_capacity=True)
        await wait_until(attempt, parkable_scope, wait, _POLL_MS)
    else:
        attempt.park_for(ms)
    attempt.raise_if_ended(parkable_scope)


async def _try_acquire(attempt: Attempt, report: UsageReport) -> int:
    """Asks the server for capacity. Returns 0 if it was granted, and otherwise the milliseconds to wait."""
    try:
        with attempt.end_if_claim_lost():
            response = await attempt.report_usage({**report, "acquire": True})
            attempt.is_budget_spent = response["is_spent"]
            return response["wait_ms"]
    except MusterError as error:
        if error.code != "budget_spent":
            raise
        attempt.fail_with(error)
    raise asyncio.CancelledError
