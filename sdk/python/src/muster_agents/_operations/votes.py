"""Implements `task.vote`, which opens a team's vote in a step and waits for the event that contains the result.

A *team* is a named group of agents, each of which can cast one ballot. The server sends the result as an
event whose name is `DEAL_PREFIX` followed by the vote's id.
"""

import math
from collections.abc import Sequence
from typing import cast

from .._attempt.attempt import Attempt
from .._rest.api import path_of
from .._rest.targets import UUID_PATTERN
from .._shared.encoding import checked_str
from .._shared.errors import Conflict, MusterError, NotFound, library_fatal, make_fatal
from .._shared.values import Duration, milliseconds
from .events import DEAL_PREFIX, receive
from .messaging import remaining_ms, request_once
from .steps import Step, idempotency_key

_DAY_SECONDS = 86_400


async def _team_id(attempt: Attempt, team: str) -> str:
    if UUID_PATTERN.fullmatch(team):
        return team

    matches = await attempt.api.items("/api/v1/teams", own_name=team)
    if not matches:
        raise NotFound(
            f"this agent is not in a team named {team!r} that its owner has created: check the name, or add the "
            "agent to the team. For another owner's team, pass the team's id",
            "not_found",
        )

    if len(matches) > 1:
        raise Conflict(
            f"this agent is in {len(matches)} teams named {team!r}: pass the team's id", "ambiguous_team"
        )

    return str(matches[0]["id"])


async def vote(
    attempt: Attempt,
    team: str,
    question: str,
    options: Sequence[str],
    timeout: Duration | None,
    quorum: int | None,
) -> str | None:
    # Fail early if the caller is a LangGraph node, where `scope()` raises an error. A node could open a vote,
    # but could not wait for it.
    attempt.scope()
    if isinstance(options, str):
        raise library_fatal("a vote's options must be a list of strings")

    vote_fields = {
        "question": checked_str("a vote's question", question),
        "options": [checked_str("a vote's option", option) for option in options],
    }
    seconds = _DAY_SECONDS if timeout is None else math.ceil(milliseconds(timeout) / 1000)

    async def open() -> str:
        path = f"{path_of('teams', await _team_id(attempt, team))}/votes"
        key = await idempotency_key(attempt)
        period_s = math.ceil(remaining_ms(attempt, seconds * 1000) / 1000)
        body = {**vote_fields, "period_s": period_s, "key": key, "waiting_task_id": attempt.task["id"]}
        if quorum is not None:
            body["quorum"] = quorum
        return str((await attempt.api.request("POST", path, body))["vote_id"])

    opening = Step(f"vote in {checked_str('a team', team)}")
    while True:
        id = await request_once(attempt, opening, open, vote_fields)
        # This timeout exists only because waiting with a timeout extends the task's deadline. The server
        # closes the vote by itself, a day before the timeout ends.
        event = await receive(attempt, DEAL_PREFIX + id, seconds + _DAY_SECONDS, None)
        # After an outage, the server may close the vote even later, so keep waiting.
        result = (event or await receive(attempt, DEAL_PREFIX + id, None, ...)).body
        if not isinstance(result, dict) or "winner" not in result:
            raise library_fatal(
                f"the vote {id} has no result, because its team was erased or its record is damaged"
            )
        if "incomplete" in result:
            error = MusterError(result["incomplete"], "vote_incomplete", {"tally": result["tally"]})
            make_fatal(error)
            raise error
        # A vote is withdrawn when the task that opened it ends. If that has happened, this task must be a
        # retry of that task, so the loop opens a new vote.
        if not result.get("withdrawn"):
            return cast(str | None, result["winner"])
