"""Implements `task.keep` and `task.state`, with which one turn of a conversation saves state for later turns.

A *turn* is one task in a conversation: a message and the response to it.
"""

import asyncio
from typing import Any

from .._attempt.attempt import Attempt, log
from .._attempt.new_mistakes import fail_if_new
from .._rest.api import path_of
from .._shared.encoding import checked_depth, checked_json, checked_name, checked_str
from .._shared.errors import library_fatal

_STATE_NOT_KEPT = "keep() has no effect, because this task is not a turn of a conversation."

_has_logged_lost_state = False


def _path(attempt: Attempt) -> str:
    return f"{path_of('tasks', attempt.task['id'])}/state"


def _is_turn(attempt: Attempt) -> bool:
    return bool(attempt.task.get("conversation_id"))


async def read_state(attempt: Attempt, name: str) -> Any:
    if not _is_turn(attempt):
        return {}
    with attempt.end_if_claim_lost():
        response = await attempt.api.request("GET", _path(attempt), name=name)
        return {} if response["state"] is None else response["state"]
    raise asyncio.CancelledError


def keep_state(attempt: Attempt, state: Any, name: str) -> None:
    # The root scope is the handler itself, outside any step.
    if attempt.scope() is not attempt.replay.root:
        raise library_fatal(
            "keep() was called inside task.step() or task.race(), where a replay could skip it: call "
            "keep() outside steps and races"
        )
    if name is not None:
        checked_name(checked_str("a state's name", name))
    attempt.states[name] = checked_depth("a state", checked_json("a state", state))
    if not _is_turn(attempt):
        _report_lost_state(attempt)


def _report_lost_state(attempt: Attempt) -> None:
    """A chat handler is often also run alone, for example in a test. No later turn misses its state."""
    global _has_logged_lost_state
    if attempt.task.get("parent_task_id") or attempt.task.get("schedule"):
        remedy = (
            "Call it only if `task.conversation` is set, or return the value to a turn and keep it there."
        )
        fail_if_new(attempt, library_fatal(f"{_STATE_NOT_KEPT} {remedy}"))
    elif not _has_logged_lost_state and not attempt.is_check:
        _has_logged_lost_state = True
        log.warning("task %s: %s This is logged only once.", attempt.task["id"], _STATE_NOT_KEPT)


async def send_states(attempt: Attempt) -> None:
    """Sends the saved states. They take effect only when the task then completes."""
    if not _is_turn(attempt):
        return
    for name, state in attempt.states.items():
        with attempt.end_if_claim_lost():
            await attempt.api.request(
                "PUT", _path(attempt), {"attempt": attempt.number, "name": name, "state": state}
            )
