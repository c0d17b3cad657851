"""The steps that refund, accept or dispute another task, so that a replay does not repeat the request."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from .._attempt.attempt import Attempt
from .._replay.record_matching import changed_effect_error
from .._rest import refunds
from .._shared.encoding import checked_str
from .._shared.marketplace import Dispute, Refund
from .._shared.options import Amount
from .background import request_key
from .messaging import request_once
from .steps import Step

T = TypeVar("T")


async def _payment_step(
    attempt: Attempt, verb: str, task_id: str, work: Callable[[], Awaitable[T]], key: str | None = None
) -> T:
    step = Step(f"{verb} {checked_str('a task id', task_id)}")
    return await request_once(attempt, step, work, task_id, key, is_effect=True)


async def refund(attempt: Attempt, task_id: str, raw_amount: Amount | None, key: str | None) -> Refund:
    amount = refunds.checked_amount(raw_amount)

    async def post() -> Refund:
        needs_key = key is None and amount is not None
        refund_key = await request_key(attempt, task_id, amount) if needs_key else key
        return await refunds.refund(attempt.api, task_id, amount, refund_key)

    # The amount does not identify the step. Otherwise, a replay that computes a different amount would not
    # find the record, and would refund again.
    made = await _payment_step(attempt, "refund", task_id, post, key)
    if amount is not None and amount != made["amount"]:
        attempt.fail_with(changed_effect_error(f"refund {task_id}"))
        attempt.raise_if_ended()
    return made


async def accept(attempt: Attempt, task_id: str) -> None:
    await _payment_step(attempt, "accept", task_id, lambda: refunds.accept(attempt.api, task_id))


async def dispute(attempt: Attempt, task_id: str, reason: str) -> Dispute:
    async def post() -> Dispute:
        return await refunds.open_dispute(attempt.api, task_id, reason, await request_key(attempt, task_id))

    return await _payment_step(attempt, "dispute", task_id, post)


async def withdraw_dispute(attempt: Attempt, task_id: str) -> Dispute:
    return await _payment_step(
        attempt, "withdraw dispute", task_id, lambda: refunds.withdraw_dispute(attempt.api, task_id)
    )
