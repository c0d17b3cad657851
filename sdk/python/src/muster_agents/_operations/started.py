"""Creates the children of `task.start`, and continues them in a retry, where the code that started them does not run.

Each has two records. Its step holds the request, and a retry keeps or drops that with the steps around it. A waiting
call directly in the handler names the child. A retry reopens that call, and through it the server finds the child.
"""

import json
from collections.abc import Iterator

from .._attempt.attempt import Attempt
from .._attempt.children import budget_wait_ms, refusal_error, request_children
from .._replay.records import STARTED, Record, RecordChanges, Records, is_finished, state_of, stem_of
from .._replay.results import decode_result
from .._replay.scope import Scope
from .._shared.documents import TaskRequest
from .._shared.errors import Fatal, MusterError
from .meters import pause_for_budget

ID_SUFFIX = ":$start"
"""Ends the id of a step that has started a child."""


def _call_key(request: TaskRequest) -> str:
    return f"{STARTED}{request['key']}#1"


def recorded_child(attempt: Attempt, request: TaskRequest) -> str | None:
    """The child that this task has for a request."""
    record = attempt.replay.records.get(_call_key(request))
    return record["child"] if record.get("status") == "waiting" else None


async def ensure_child(attempt: Attempt, request: TaskRequest) -> str:
    """Creates or continues the child, unless this task has it. The request's key makes this safe to repeat."""
    if child := recorded_child(attempt, request):
        return child
    replay, key = attempt.replay, _call_key(request)
    number = replay.records.get(key).get("number")
    while True:
        [answer] = await request_children(attempt, [{"task": request, "record": number}])
        if not (ms := budget_wait_ms(attempt, answer.get("refusal", {}))):
            break
        await pause_for_budget(attempt, ms)
    if not answer.get("child"):
        attempt.raise_if_ended()
        raise refusal_error(answer["refusal"])
    child = answer["child"]["id"]
    name = f"started {request.get('capability') or request['provider_agent_id']}"
    # A retry's `from` drops what began after its step, so this call begins before all.
    call: RecordChanges = {
        "kind": "call",
        "name": name,
        "status": "waiting",
        "child": child,
        "tries": 1,
        "began": 0,
    }
    replay.put(replay.root, key, call)
    return child


async def continue_children_in(attempt: Attempt, scope: Scope) -> None:
    """For a step that does not run again. A refusal fails the task, so that no handler takes it for the step's."""
    if attempt.is_check:
        return
    records = attempt.replay.records
    # The winner of a race stands for the other branches too.
    outer = scope.parent if scope.parent and scope.operation.kind == "branch" else scope
    for request in list(_requests_in(records, records.get(outer.key))):
        try:
            await ensure_child(attempt, request)
        except MusterError as error:
            attempt.raise_if_ended()
            call = records.get(_call_key(request))
            step = f" of step {call['number']}" if call else ""
            attempt.fail_with(Fatal(f"Muster could not retry the child task{step}: {error}"))
        attempt.raise_if_ended()


def _requests_in(records: Records, outer: Record) -> Iterator[TaskRequest]:
    if outer["status"] == "completed" and stem_of(outer["key"]).endswith(ID_SUFFIX):
        yield decode_result(outer)["request"]
    yield from json.loads(state_of(outer).get("started", "[]"))
    for inner in records.inside(outer["key"]):
        # What the last try of a step did not reach is no part of its result.
        is_of_earlier_try = inner["kind"] == "step" and inner["status"] in ("pending", "failed")
        if not inner.get("left_behind") and not (is_of_earlier_try and is_finished(outer)):
            yield from _requests_in(records, inner)
