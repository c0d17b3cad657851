"""Implements `task.call`, which runs one child task, and `task.map`, which runs one child for each of many
inputs.

Each call is stored on the server as a *record*, which gets the child's id and later the child's result.
A replay uses the record instead of creating the child again. The call also writes a `task` part to the
parent's output stream, which shows the child's status to readers.

The `await_turn_*` calls matter only inside `task.race`. They make a branch of the race wait until it is
certain that no other branch can finish before it.
"""

import dataclasses
import functools
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Generic

from .._attempt.attempt import Attempt
from .._attempt.children import PendingChild, has_ended
from .._attempt.going_on import check_new_operation, check_rerun
from .._messages.history import text_of
from .._old_records.checkpoint import is_from_checkpoint
from .._replay.call_records import is_binding
from .._replay.records import Record, RecordChanges, RecordState, state_of
from .._replay.results import decode_result, encode_result
from .._replay.scope import Operation, Scope, Wait
from .._rest.api import path_of
from .._rest.submissions import task_request
from .._rest.targets import Callee, callee_of
from .._shared.class_paths import pin_class_paths
from .._shared.documents import Child, ChildRequest, TaskRequest
from .._shared.encoding import checked_json
from .._shared.errors import ChildFailed, ReplayDiverged, TaskFailed, TypeMismatch, library_fatal
from .._shared.file_values import Files, identity_of
from .._shared.marketplace import Target
from .._shared.options import TASK_OPTIONS
from .._shared.parts import Part
from .._shared.values import digest, encode
from .._typed.task_type import Input, Output, TaskType, Typed, decode_output, encode_input
from .child_options import as_recorded, check_child_options
from .race_waits import await_turn_for_outcome
from .rejections import raise_if_rejected, record_rejection
from .relay import Relay

# No more `map` results are added to a batch once it has exceeded this size. The batch's records must fit into
# one request.
_PULL_BYTES = 128 * 1024
# The approximate size of a record without its result.
_RECORD_BYTES = 600


@dataclass(frozen=True)
class MapResult(Generic[Input, Output]):
    """The result of one child task of `map`. If the child failed, `error` is set and `output` is None."""

    index: int
    input: Input
    output: Output = None  # type: ignore[assignment]
    error: TaskFailed | None = None


def _task_part(child: Child, is_streamed: bool = False) -> Part:
    # Naming a child lets another owner read the child's stream, so only a streamed child is named to a buyer.
    if child.get("is_private") and not is_streamed:
        return {"type": "task", "id": digest(child["id"]), "name": "private", "status": child["status"]}
    return {
        "type": "task",
        "id": child["id"],
        "task_id": child["id"],
        "name": child["capability"],
        "status": child["status"],
    }


def _has_outcome(record: Record) -> bool:
    """Returns whether the record shows that the child has ended.

    A failure is final too. If the parent were tried again, it would get the same failed child, not a new one.
    """
    return record.get("status") in ("completed", "caught", "failed") and "rejected" not in state_of(record)


def _check_input(record: Record, input_digest: str, name: object) -> None:
    if is_binding(record) and record.get("digest", input_digest) != input_digest:
        raise ReplayDiverged(
            f"the call {name!r} has a different target or input than in an earlier attempt. Compute the target "
            "and the input in a step, so that they stay the same in a replay"
        )


def _child_request(task: TaskRequest, key: str, record: Record) -> ChildRequest:
    """Builds the request for a child, with an idempotency key that makes the request safe to repeat.

    If the child of an earlier try was cancelled (the record is "withdrawn"), the key gets a suffix. With the
    old key, the server would return the cancelled child instead of creating a new one.
    """
    if record.get("status") != "withdrawn" and (rejected := state_of(record).get("rejected")):
        # In a retry, the record may lead the server to a child that an earlier task created for this call.
        is_inherited = record["status"] == "pending"
        return {
            "task": {**task, "key": rejected["key"]},
            "record": record["number"] if is_inherited else rejected.get("record"),
        }

    suffix = f"-{record['tries']}" if record.get("status") == "withdrawn" and "child" in record else ""
    # An earlier child of this call may have finished some steps. Sending the record's number lets the new
    # child skip those steps. We want that in two cases. In the first, this task is a retry, and the retry has
    # reset the record to `pending`. In the second, the handler cancelled the call itself, in this task or
    # in one that this task retries.
    number = record["number"] if record.get("status") in ("pending", "withdrawn") else None
    return {"task": {**task, "key": digest(key) + suffix}, "record": number}


async def _outcome_fields(attempt: Attempt, child: Child, text: str | None = None) -> RecordChanges:
    """Returns the record fields for a child that has ended, and fetches its output if the event omitted it."""
    if child["status"] != "completed":
        return {"status": "caught", "error": child["error"]}
    if child.get("output_omitted"):
        child = await attempt.api.request("GET", path_of("tasks", child["id"]))
    if child["output"] is None and text is None:
        text = text_of((await attempt.api.turn(child["id"]))["parts"])
    return {
        "status": "completed",
        "error": None,
        **encode_result("a child's result", text or child["output"]),
    }


async def _create_child(attempt: Attempt, scope: Scope, request: ChildRequest) -> Child:
    created: list[Child | Exception] = []

    def done(outcome: Child | Exception) -> None:
        created.append(outcome)
        attempt.wake(scope)

    def write_running() -> None:
        attempt.replay.record(scope, {"status": "running"})

    attempt.children.create(PendingChild(request, scope.key, write_running, done, lambda: scope.is_open))
    await attempt.wait(scope, Wait(), lambda: created)
    if isinstance(created[0], Exception):
        record_rejection(
            attempt, scope, created[0], {"key": request["task"]["key"], "record": request["record"]}
        )
        raise created[0]
    return created[0]


async def _run_child(
    attempt: Attempt, scope: Scope, task: TaskRequest, record: Record, is_streamed: bool
) -> None:
    outcomes = attempt.outcomes
    if record.get("status") == "waiting":
        child_id = record["child"]
        if is_streamed:
            # Restore the `task` part that describes the child. The child's copied output refers to this part,
            # so the call's record must include it.
            child_task = await attempt.api.request("GET", path_of("tasks", child_id))
            await attempt.resume_waiting(scope, record, _task_part(child_task | {"status": "pending"}, True))
    else:
        child = await _create_child(attempt, scope, _child_request(task, scope.key, record))
        child_id = child["id"]
        await attempt.begin(scope, {"child": child_id}, _task_part(child, is_streamed))

    # The server does not attach the child's outcome to a record from a checkpoint, so we fetch the child. Such a
    # record has `text` if the call had already ended. The call must then keep its original position in the order
    # in which operations ended.
    text = state_of(record).get("text")
    if record.get("status") == "waiting" and is_from_checkpoint(record):
        child = await attempt.api.request("GET", path_of("tasks", child_id))
        if has_ended(child):
            outcomes.child_ended(child)

    outcomes.listen(f"child:{child_id}", lambda: attempt.wake(scope))
    attempt.children.watch()
    if is_streamed:
        async with Relay(attempt, scope, child_id).until_child_ends():
            await await_turn_for_outcome(attempt, scope, outcomes.time_of(f"child:{child_id}"))
            end = await _outcome_fields(attempt, outcomes.child(child_id), text)
    else:
        await attempt.wait(scope, Wait(children=[child_id]), lambda: outcomes.child(child_id))
        await await_turn_for_outcome(attempt, scope, outcomes.time_of(f"child:{child_id}"))
        end = await _outcome_fields(attempt, outcomes.child(child_id), text)

    if is_streamed and end["status"] == "caught":
        # Readers never see the part of a failed child's output that has not been sent yet.
        scope.buffered_parts = []
        scope.is_new_failure = True
        attempt.replay.take_back_text(scope)

    if scope.is_new_failure and scope.unfinished_parts:
        attempt.replay.record_failed_stream(scope, end, _task_part(outcomes.child(child_id), is_streamed))
    elif text is None:
        await attempt.finish(scope, end, _task_part(outcomes.child(child_id), is_streamed))
    else:
        attempt.replay.record(scope, {**end, "order": scope.order, "ended_ms": scope.started_ms})


def _encoded_input(task_type: TaskType | None, input: Any) -> Any:
    return encode_input(task_type, input) if task_type else checked_json("a call's input", input)


async def call(
    attempt: Attempt, target: "Target | Typed", raw_input: Any, id: str | None, options: Mapping[str, Any]
) -> Any:
    callee = callee_of(target, options, may_stream=True)
    task_type = callee.task_type
    input = _encoded_input(task_type, raw_input)
    parent = attempt.scope()

    def name_and_digest(id: str | None, input: Any) -> tuple[str, str]:
        identity = identity_of(input, options.get("files"))
        return id or f"{callee.key}:{digest(identity)}", digest([callee.key, identity])

    def has_record(id: str | None, input: Any) -> bool:
        name, input_digest = name_and_digest(id, input)
        records = attempt.replay.records.with_stem(f"{parent.key}/call:{name}")
        return any(record.get("digest") == input_digest for record in records)

    id, input = as_recorded(attempt, id, input, has_record)
    name, input_digest = name_and_digest(id, input)
    check_child_options(attempt, "call", options)
    operation = Operation(
        f"call:{name}",
        "call",
        str(id or callee.name),
        input_digest,
        variant=None if id else callee.variant,
        target=None if id else callee.name,
    )

    async with attempt.operation(operation) as (scope, earlier_record):
        _check_input(earlier_record, input_digest, name)
        raise_if_rejected(attempt, scope, earlier_record)
        if _has_outcome(earlier_record):
            await attempt.replay_output(scope, earlier_record)
        else:
            try:
                task = task_request(callee.name, input, callee.options, is_typed=bool(task_type))
            except Exception as rejection:
                if not earlier_record:
                    record_rejection(attempt, scope, rejection, {})
                raise
            await _run_child(
                attempt, scope, task, earlier_record, bool(options.get("stream")) and not attempt.is_check
            )

        record = attempt.replay.records.get(scope.key)
        if record["status"] != "completed":
            error = ChildFailed.of(record.get("error"))
            attempt.replay.record_failure(scope, error)
            raise error
        output = decode_result(record)
    return decode_output(task_type, output)


def _map_name_and_digests(
    callee: Callee, id: str | None, inputs: list[Any], files: Files | None
) -> tuple[str, list[str]]:
    digests = [digest([callee.key, identity_of(input, files)]) for input in inputs]
    return f"map:{id or f'{callee.key}:{digest(digests)}'}", digests


class _MapRun:
    """Runs the children of one `task.map`.

    Each time the handler waits for more results, the map runs an operation called a *pull*, which returns a
    batch of results. The map commits (stores its records and makes the output so far permanent) only during a
    pull. So the handler may write output and run other operations between two results.
    """

    def __init__(
        self,
        attempt: Attempt,
        callee: Callee,
        inputs: list[Any],
        limit: int,
        id: str | None,
        build_task: Callable[[Any], TaskRequest],
        files: Files | None,
    ) -> None:
        self.is_closed = False
        self._attempt = attempt
        self._inputs = inputs
        self._limit = limit
        self._build_task = build_task
        self._label = id or callee.name
        # If the target is an agent id, the map's key does not include the capability or the price agreement.
        # Two different maps could then have the same key, so the records store a hash of those options
        # (`variant`).
        self._state: RecordState = {"variant": callee.variant} if callee.variant and not id else {}
        self._parent = attempt.scope()
        self._target = None if id else callee.name
        name, self._digests = _map_name_and_digests(callee, id, inputs, files)
        self._key = attempt.replay.next_key(self._parent, name)

        # The indexes of the inputs that have no child yet.
        self._unstarted_indexes: deque[int] = deque()
        # The input index of each open child, by the child's id.
        self._index_by_child_id: dict[str, int] = {}
        self._running_count = 0
        # A pull is one request by the handler for more results. This maps each pull's number to the input
        # indexes that the pull returned in an earlier attempt.
        self._indexes_by_pull: defaultdict[int, list[int]] = defaultdict(list)
        self._created: list[tuple[int, Child | Exception]] = []
        self._ended_ids: deque[str] = deque()
        self._pull_scope: Scope | None = None

        for index in range(len(inputs)):
            self._restore(index)
        self._is_new = not any(map(self.record, range(len(inputs))))
        self._last_recorded_pull = max(self._indexes_by_pull, default=0)

    def record(self, index: int) -> Record:
        return self._attempt.replay.records.get(self._key_of(index))

    async def pull(self, number: int) -> list[int]:
        """Returns the input indexes of the next batch of children that have ended."""
        self._attempt.raise_if_ended(self._parent)
        operation = Operation(f"{self._key[len(self._parent.key) + 1 :]}/pull", target=self._target)
        async with self._attempt.operation(operation, self._parent) as (scope, rejection):
            # A pull has a record only if the server rejected one of the children that the pull asked for.
            raise_if_rejected(self._attempt, scope, rejection)
            if rejection and rejection["status"] != "withdrawn":
                self._attempt.replay.records.put(scope.key, {"status": "withdrawn", "order": None})
            if number <= self._last_recorded_pull:
                return await self._replay_pull(scope, number)
            if number == 1 and self._is_new and not rejection:
                await check_new_operation(self._attempt, scope, self._key_of(0), "call", f"{self._label}[0]")
            elif number == self._last_recorded_pull + 1 and self._unstarted_indexes:
                await check_rerun(self._attempt, scope, self.record(self._unstarted_indexes[0]))
            return await self._run_pull(scope, number)

    def _key_of(self, index: int) -> str:
        return f"{self._key}/call:{index}#1"

    def _restore(self, index: int) -> None:
        record = self._attempt.replay.reach(self._parent, self._key_of(index))
        _check_input(record, self._digests[index], self._label)
        if is_binding(record) and state_of(record).get("variant") not in (None, self._state.get("variant")):
            error = ReplayDiverged(
                f"the map() calls to {self._label} started in a different order than in an earlier "
                "attempt. Give each call an id, so that a replay can find the call's recorded result"
            )
            self._attempt.fail_with(error)
            raise error

        if _has_outcome(record):
            self._indexes_by_pull[state_of(record).get("pull", 0)].append(index)
        elif record.get("status") == "waiting":
            self._running_count += 1
            self._watch(index, record["child"])
        else:
            self._unstarted_indexes.append(index)

    def _watch(self, index: int, child_id: str) -> None:
        def on_ended() -> None:
            self._ended_ids.append(child_id)
            self._wake()

        self._index_by_child_id[child_id] = index
        self._attempt.outcomes.listen(f"child:{child_id}", on_ended)
        self._attempt.children.watch()

    def _on_created(self, index: int, outcome: Child | Exception) -> None:
        self._created.append((index, outcome))
        self._wake()

    def _wake(self) -> None:
        if self._pull_scope:
            self._attempt.wake(self._pull_scope)

    async def _replay_pull(self, scope: Scope, number: int) -> list[int]:
        indexes = sorted(self._indexes_by_pull[number], key=lambda index: self.record(index).get("order", 0))
        records = [self.record(index) for index in indexes]
        # A record has `marks` once its output is permanently in this task's stream.
        unwritten = [record for record in records if "marks" not in record]

        self._attempt.replay.set_order(scope, records[-1].get("order") if records else None)
        if scope.race_operation and records:
            scope.race_operation.restore(records[-1])

        scope.permanent_parts = [
            part for record in records if "marks" in record for part in record.get("output", [])
        ]
        scope.buffered_parts = [part for record in unwritten for part in record.get("output", [])]
        if unwritten:
            await self._attempt.commit(scope, lambda: [record["key"] for record in unwritten])
        return indexes

    async def _run_pull(self, scope: Scope, number: int) -> list[int]:
        self._pull_scope = scope
        scope.is_restored = bool(self._index_by_child_id)
        while True:
            self._create_more()
            await self._attempt.wait(
                scope, Wait(children=self._index_by_child_id), lambda: self._created or self._ended_ids
            )
            if self._created:
                await self._commit_created(scope)
            if self._ended_ids:
                return await self._commit_ended(scope, number)

    def _create_more(self) -> None:
        while self._unstarted_indexes and self._running_count < self._limit:
            index = self._unstarted_indexes.popleft()
            self._running_count += 1
            task = self._build_task(self._inputs[index])
            key = self._key_of(index)
            pending = PendingChild(
                request=_child_request(task, key, self.record(index)),
                record_key=key,
                write_running=functools.partial(self._write_running, index),
                on_result=functools.partial(self._on_created, index),
                is_needed=lambda: not (self.is_closed or self._parent.is_aborted),
            )
            self._attempt.children.create(pending)

    def _write_running(self, index: int) -> None:
        changes: RecordChanges = {
            "kind": "call",
            "name": f"{self._label}[{index}]",
            "digest": self._digests[index],
            "status": "running",
            "state": self._state or None,
        }
        self._attempt.replay.put(self._parent, self._key_of(index), changes)

    async def _commit_created(self, scope: Scope) -> None:
        replay = self._attempt.replay
        created = self._created
        self._created = []

        def write(index: int, child: Child) -> str:
            record = self.record(index)
            changes: RecordChanges = {
                "status": "waiting",
                "child": child["id"],
                "tries": record.get("tries", 0) + (record["status"] != "running"),
                "started_ms": replay.now(),
                "state": self._state or None,
            }
            scope.buffered_parts.append(_task_part(child))
            self._watch(index, child["id"])
            return replay.put(self._parent, record["key"], changes)["key"]

        if children := [(index, child) for index, child in created if isinstance(child, dict)]:
            await self._attempt.commit(scope, lambda: [write(*pair) for pair in children])

        for _, outcome in created:
            if isinstance(outcome, Exception):
                scope.operation = dataclasses.replace(scope.operation, kind="call", label=self._label)
                record_rejection(self._attempt, scope, outcome, {})
                raise outcome

    async def _await_race_turn(self, scope: Scope) -> None:
        outcomes = self._attempt.outcomes
        first = min(self._ended_ids, key=lambda child: outcomes.time_of(f"child:{child}"))
        self._ended_ids.remove(first)
        self._ended_ids.appendleft(first)
        await await_turn_for_outcome(self._attempt, scope, outcomes.time_of(f"child:{first}"))

    async def _commit_ended(self, scope: Scope, pull: int) -> list[int]:
        replay = self._attempt.replay
        ends: list[tuple[int, Part, RecordChanges]] = []
        size = 0
        if scope.race_operation:
            await self._await_race_turn(scope)

        # In a race, a batch has only one result, because another branch may have to continue between two results.
        while self._ended_ids and size < _PULL_BYTES and not (scope.race_operation and ends):
            child = self._attempt.outcomes.child(self._ended_ids.popleft())
            end = await _outcome_fields(self._attempt, child)
            ends.append((self._index_by_child_id.pop(child["id"]), _task_part(child), end))
            size += _RECORD_BYTES + len(encode(end))

        self._running_count -= len(ends)
        self._create_more()

        def write(index: int, part: Part, end: RecordChanges) -> str:
            state: RecordState = {**self._state, **state_of(end), "pull": pull}
            if scope.race_operation:
                state["at"] = scope.race_operation.position(replay.now()).time
            changes: RecordChanges = {**end, **replay.end_fields(), "output": [part], "state": state}
            scope.buffered_parts.append(part)
            replay.set_order(scope, changes["order"])
            return replay.put(self._parent, self._key_of(index), changes)["key"]

        await self._attempt.commit(scope, lambda: [write(*ended) for ended in ends])
        return [index for index, _, _ in ends]


def _map_result(index: int, input: Any, record: Record, task_type: TaskType | None) -> MapResult:
    if record["status"] != "completed":
        return MapResult(index, input, error=ChildFailed.of(record.get("error")))
    try:
        return MapResult(index, input, output=decode_output(task_type, decode_result(record)))
    except TypeMismatch as error:
        return MapResult(index, input, error=error)


async def map_calls(
    attempt: Attempt,
    target: "Target | Typed",
    raw_inputs: Iterable[Any],
    limit: int,
    id: str | None,
    options: Mapping[str, Any],
) -> AsyncGenerator[MapResult, None]:
    if not isinstance(limit, int) or limit < 1:
        raise library_fatal("the `limit` of task.map() must be an integer that is 1 or more")

    inputs = list(raw_inputs)
    callee = callee_of(target, options)
    task_type = callee.task_type
    # A recorded map may have an unknown option, for which the server would reject its remaining children.
    known_options = {name: value for name, value in callee.options.items() if name in TASK_OPTIONS}
    build_task = functools.partial(
        task_request, callee.name, task_options=known_options, is_typed=bool(task_type)
    )
    encoded_inputs = [_encoded_input(task_type, input) for input in inputs]
    parent = attempt.scope()

    def has_records(id: str | None, inputs: list[Any]) -> bool:
        name, digests = _map_name_and_digests(callee, id, inputs, options.get("files"))
        records = [
            attempt.replay.records.get(f"{parent.key}/{name}#1/call:{index}#1")
            for index in range(len(inputs))
        ]
        pairs = zip(records, digests, strict=True)
        return any(records) and all(record.get("digest", expected) == expected for record, expected in pairs)

    id, encoded_inputs = as_recorded(attempt, id, encoded_inputs, has_records)
    check_child_options(attempt, "map", options)
    map_run = _MapRun(attempt, callee, encoded_inputs, limit, id, build_task, options.get("files"))

    pull = 0
    remaining = len(inputs)
    try:
        while remaining:
            pull += 1
            for index in await map_run.pull(pull):
                remaining -= 1
                yield _map_result(index, inputs[index], map_run.record(index), task_type)
    finally:
        map_run.is_closed = True


pin_class_paths(__name__, "muster_agents._calls")
