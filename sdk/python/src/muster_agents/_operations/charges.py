"""Implements `task.charge`, which charges the task's client up to the limit that the client set (`up_to`).

A charge is a step. Its finished record and the task's new total are sent in one request. The server stores
both or neither, so a replay that finds the record knows that the charge was paid.

Amounts of money are in *micros* (millionths of a unit).
"""

from .._attempt.attempt import Attempt
from .._replay.records import RecordChanges
from .._replay.results import UNDECLARED
from .._replay.scope import Operation, Scope
from .._shared.amounts import format_amount, micros_of
from .._shared.errors import InvalidRequest, refusals_as_fatal
from .._shared.options import Amount
from .meters import exempt_from_budget
from .steps import Step, StepRun


class _Charge(StepRun):
    """The step of one charge.

    No other coroutine runs between `_check` and the update of the total in `_finish`. Parallel charges
    therefore cannot exceed `up_to` together.
    """

    def __init__(self, attempt: Attempt, micros: int) -> None:
        super().__init__(attempt, Step(f"charge {format_amount(micros)}"), self._check, UNDECLARED)
        # A task that an agent submitted to itself is free.
        self._micros = 0 if attempt.is_for_own_agent else micros

    async def _check(self) -> None:
        up_to = self.attempt.task.get("up_to")
        remaining_micros = micros_of(up_to or 0) - self.attempt.charged_micros
        if self._micros > remaining_micros:
            reason = (
                f"only {format_amount(remaining_micros)} of the task's up_to limit is left"
                if up_to
                else "the client must set up_to when it submits the task"
            )
            raise InvalidRequest(f"this task cannot {self.step.name}: {reason}", "invalid_amount")

    async def _finish(self, scope: Scope, changes: RecordChanges) -> None:
        attempt = self.attempt
        attempt.charged_micros += self._micros
        attempt.replay.finish(scope, changes)
        await attempt.save(scope, format_amount(attempt.charged_micros) if self._micros else None)


async def charge(attempt: Attempt, amount: Amount) -> None:
    micros = micros_of(amount, "a charge")
    run = _Charge(attempt, micros)
    # Keep the amount out of the key by which a replay finds this charge's record. If the key included the
    # amount, a replay that computes a different amount would find no record, and would charge again.
    with refusals_as_fatal(), exempt_from_budget(attempt):
        await run.run(Operation("charge", "step", run.step.name, str(micros), "step", is_effect=True))
