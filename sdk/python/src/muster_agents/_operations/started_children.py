"""Creates the child tasks that `task.start` runs in the background.

Retrying a task creates a new task, the *retry*, which skips the steps that have already finished. A skipped
step may have started children. This module therefore also gives the retry its own children, which continue
the work of the original children.

Each child has two records on the server. The first is a step record, which holds the request for the child. A
retry inherits this record only together with the steps that enclose it. The second is a call record at the
top level of the handler, which holds the child's id. In a retry, the server uses the call record to find the
original child.
"""

import json
from collections.abc import Iterator

from .._attempt.attempt import Attempt
from .._attempt.children import budget_wait_ms, refusal_error, request_children
from .._replay.records import STARTED_PREFIX, Record, RecordChanges, Records, is_finished, state_of, stem_of
from .._replay.results import decode_result
from .._replay.scope import Scope
from .._shared.documents import TaskRequest
from .._shared.errors import MusterError, library_fatal
from .meters import pause_for_budget

START_ID_SUFFIX = ":$start"
"""The suffix of the id of a step that starts a child."""


def _call_key(request: TaskRequest) -> str:
    return f"{STARTED_PREFIX}{request['key']}#1"


def recorded_child(attempt: Attempt, request: TaskRequest) -> str | None:
    """Returns the id of the child that this task has already created for the request, if any."""
    record = attempt.replay.records.get(_call_key(request))
    return record["child"] if record.get("status") == "waiting" else None


async def ensure_child(attempt: Attempt, request: TaskRequest) -> str:
    """Returns the id of the child for this request, and creates the child if this task does not have it yet.

    In a retry, the new child continues the work of the original task's child. The request's idempotency key
    makes this function safe to repeat.
    """
    if child := recorded_child(attempt, request):
        return child

    replay = attempt.replay
    key = _call_key(request)
    number = replay.records.get(key).get("number")
    while True:
        [response] = await request_children(attempt, [{"task": request, "record": number}])
        if not (ms := budget_wait_ms(attempt, response.get("refusal", {}))):
            break
        await pause_for_budget(attempt, ms)

    if not response.get("child"):
        attempt.raise_if_ended()
        raise refusal_error(response["refusal"], request)

    child = response["child"]["id"]
    name = f"started {request.get('capability') or request['provider_agent_id']}"
    # A retry with the `from` option drops the records that began after the step that `from` names. This
    # record must survive such a retry, so it is stored as if it began before every other operation.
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
    """Makes sure that this task has the background children that a skipped step started.

    A retry does not run finished steps again, so without this function it would lose their children. If a
    child cannot be created, the whole task fails. Raising the error instead would let the handler mistake it
    for an error of the step.
    """
    # A replay check is a dry run, which must not create tasks.
    if attempt.is_check:
        return

    records = attempt.replay.records
    # A replay runs only the winning branch of a race, but the losing branches may have started children too.
    # For a branch, therefore, search the whole race.
    outer = scope.parent if scope.parent and scope.operation.kind == "branch" else scope

    for request in list(_requests_in(records, records.get(outer.key))):
        try:
            await ensure_child(attempt, request)
        except MusterError as error:
            attempt.raise_if_ended()
            call = records.get(_call_key(request))
            step = f" of step {call['number']}" if call else ""
            attempt.fail_with(library_fatal(f"Muster could not retry the child task{step}: {error}"))
        attempt.raise_if_ended()


def _requests_in(records: Records, outer: Record) -> Iterator[TaskRequest]:
    if outer["status"] == "completed" and stem_of(outer["key"]).endswith(START_ID_SUFFIX):
        yield decode_result(outer)["request"]
    # A step that runs part of a LangGraph graph has no inner records for its children. Instead, its `started`
    # field lists the children that the graph's nodes started.
    yield from json.loads(state_of(outer).get("started", "[]"))
    for inner in records.children_of(outer["key"]):
        # If `outer` has finished, an inner step that is still pending or failed is left over from an earlier
        # try of `outer`. The final try did not run that step, so the step's children are not needed.
        is_of_earlier_try = inner["kind"] == "step" and inner["status"] in ("pending", "failed")
        # `left_behind` marks a record that a replay did not reach.
        if not inner.get("left_behind") and not (is_of_earlier_try and is_finished(outer)):
            yield from _requests_in(records, inner)
