"""Implements `task.race`, which runs several branches until one finishes, and then cancels the others.

Each branch runs as a step, so the server stores a record of the branch that finished. A replay finds the
winner from that record, and runs no other branch.
"""

import asyncio
import functools
from collections.abc import Mapping
from typing import Any, NamedTuple

from .._attempt.attempt import Attempt
from .._replay.record_matching import PARTIAL_PREFIX
from .._replay.records import is_finished
from .._replay.results import DeclaredType
from .._replay.scope import Operation, Scope
from .._shared import stops
from .._shared.class_paths import pin_class_paths
from .._shared.errors import ReplayDiverged, describe_error
from .steps import Step, StepRun, Work


class Winner(NamedTuple):
    """The name and the result of the operation that finished first in a call to `task.race`."""

    name: str
    value: Any


async def _run_branches(attempt: Attempt, race: Scope, branches: Mapping[str, Work]) -> Winner:
    replay = attempt.replay
    recorded = [name for name in branches if is_finished(replay.records.get(f"{race.key}/branch:{name}#1"))]
    # If an earlier attempt recorded a winner, only that branch runs.
    winners = recorded[:1]
    if not winners and (earlier := replay.records.get(race.key)).get("status") == "completed":
        raise ReplayDiverged(
            f"the race {earlier['name']!r} no longer has the branch {earlier['result']!r}. That branch won the race in "
            "an earlier attempt, so the replay needs it. Add the branch back to the arguments of task.race()"
        )

    def declare_winner(name: str, winner: Scope) -> None:
        winners.append(name)
        losers = race.open_children - {winner}
        for loser in losers:
            if loser.race_operation and loser.race_operation.clock.outside_end is not None:
                attempt.fail_with(stops.race_uncertain(loser.operation.label))
        attempt.raise_if_ended()
        attempt.end_aborted([aborted for loser in losers for aborted in replay.abort(loser)])
        for other in running.keys() - {name}:
            running[other].cancel()

    def run(name: str) -> asyncio.Task[Any]:
        branch = StepRun(
            attempt,
            Step(name),
            branches[name],
            DeclaredType(is_exact=True),
            functools.partial(declare_winner, name),
        )
        return asyncio.create_task(branch.run(Operation(f"branch:{name}", "branch", name), race))

    running = {name: run(name) for name in winners or branches}
    try:
        done, _ = await asyncio.wait(running.values(), return_when=asyncio.FIRST_COMPLETED)
        name = winners[0] if winners else next(name for name, task in running.items() if task in done)
        return Winner(name, await running[name])
    finally:
        for task in running.values():
            task.cancel()


async def race(attempt: Attempt, id: str | None, branches: Mapping[str, Work]) -> Winner:
    replay = attempt.replay
    label = ", ".join(branches)
    operation = Operation(f"race:{id or label}", "race", label, PARTIAL_PREFIX, None if id else "step")

    async with attempt.operation(operation) as (scope, record):
        is_new = not is_finished(record)

        # Cleans up after the losing branches. Their events go back into the queue, and the server
        # cancels their open questions and child tasks.
        async def withdraw() -> None:
            attempt.raise_if_ended(scope)
            if is_new:
                attempt.wake(*attempt.event_queues.withdraw_inside(scope.key, replay.records))
                replay.withdraw_inside(scope.key)
            if is_new and replay.records.has_pending:
                await attempt.save(scope)

        try:
            winner = await _run_branches(attempt, scope, branches)
        except Exception as error:
            await withdraw()
            if is_new:
                replay.record_failure(scope, error, {"error": describe_error(error)})
            else:
                replay.replay_failure(scope, error, replay.recorded_path_of(scope).is_exact_copy(error))
            raise
        await withdraw()
        if is_new:
            await attempt.finish(scope, {"status": "completed", "result": winner.name})
        return winner


pin_class_paths(__name__, "muster_agents._races")
