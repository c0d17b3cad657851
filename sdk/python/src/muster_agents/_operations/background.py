"""The operations that start work without waiting for it.

A handler can start a child task in the background, manage schedules, or post an instruction to a
conversation. An *instruction* is a message that the agent answers, but that the end user does not see.

The requests run as steps, so that a replay does not repeat them. Steps inside `exempt_from_budget` run even
if the task's spending limit is used up.
"""

import dataclasses
import functools
from collections.abc import Awaitable, Callable, Mapping
from types import EllipsisType
from typing import Any

from .._attempt.attempt import Attempt
from .._attempt.graph_nodes import current_node
from .._attempt.new_mistakes import check_options
from .._replay.digests import digest_of_arguments
from .._replay.results import UNDECLARED
from .._replay.scope import Scope
from .._rest import schedules as rest_schedules
from .._rest.api import path_of
from .._rest.submissions import task_request, turn_request
from .._rest.targets import callee_of
from .._shared.documents import TaskRequest
from .._shared.encoding import checked_json
from .._shared.errors import MusterError, library_fatal
from .._shared.file_values import identity_of
from .._shared.marketplace import Target
from .._shared.options import SCHEDULE_OPTIONS, TURN_OPTIONS
from .._shared.values import Object, digest
from .._typed.task_type import Typed, encode_input
from .child_options import as_recorded, check_child_options
from .meters import exempt_from_budget
from .started_children import START_ID_SUFFIX, ensure_child, recorded_child
from .steps import Step, StepRun, idempotency_key

_TITLE_CHARS_MAX = 200


async def run_once(
    attempt: Attempt,
    step: Step,
    work: Callable[[], Awaitable[Any]],
    *arguments: Any,
    variant: str | None = None,
    is_effect: bool = False,
    earlier_digests: tuple[str, ...] = (),
    target: str | None = None,
    on_replayed: Callable[[Scope, Any], Awaitable[None]] | None = None,
) -> Any:
    """Runs one of the library's own requests as a step, so that a replay does not repeat it."""
    # A LangGraph node cannot contain steps. It does not need them, because a finished node never runs again.
    if current_node.get(attempt):
        attempt.raise_if_ended()
        return await work()
    operation = dataclasses.replace(
        step.operation(digest_of_arguments(arguments, {})),
        variant=variant,
        is_effect=is_effect,
        earlier_digests=earlier_digests,
        target=target,
    )
    return await StepRun(attempt, step, work, UNDECLARED, on_replayed=on_replayed).run(operation)


def has_step_record(attempt: Attempt, step: Step) -> bool:
    """Returns whether the caller's scope has a record of such a step."""
    if current_node.get(attempt):
        return False
    return bool(attempt.replay.records.with_stem(f"{attempt.scope().key}/{step.operation('').name}"))


async def request_key(attempt: Attempt, *arguments: Any) -> str:
    """Returns an idempotency key for a request.

    A LangGraph node has only one key, but may make several requests. Inside a node, the key is therefore
    hashed together with the request's arguments, and with the number of equal requests before it.
    """
    key = await idempotency_key(attempt)
    node = current_node.get(attempt)
    if not node:
        return key

    # Do not change these keys. A node that runs again after a crash must send the same ones.
    first_key = digest([key, arguments])
    repeats = node.count_request(first_key)
    return digest([first_key, repeats]) if repeats else first_key


def _task_path(attempt: Attempt) -> str:
    return path_of("tasks", attempt.task["id"])


def _schedule_path(attempt: Attempt, name: str) -> str:
    return _task_path(attempt) + path_of("schedules", name).removeprefix("/api/v1")


def _lacks_conversation(error: MusterError) -> bool:
    """Returns whether the request failed because the task has no conversation. A retry would not help."""
    return error.code == "invalid_payload" and error.details.get("field") == "conversation"


async def start(
    attempt: Attempt, target: "Target | Typed", raw_input: Any, id: str | None, options: Mapping[str, Any]
) -> str:
    callee = callee_of(target, options)
    task_type = callee.task_type
    input = encode_input(task_type, raw_input) if task_type else checked_json("a child's input", raw_input)

    def step_for(id: str | None, input: Any) -> Step:
        name = id or digest(identity_of(input, options.get("files")))
        return Step(
            f"start {callee.name}", id=f"{name}{callee.key.removeprefix(callee.name)}{START_ID_SUFFIX}"
        )

    def has_record(id: str | None, input: Any) -> bool:
        return has_step_record(attempt, step_for(id, input))

    id, input = as_recorded(attempt, id, input, has_record)
    check_child_options(attempt, "start", options)
    task = task_request(callee.name, input, callee.options, is_typed=bool(task_type))
    identity = identity_of(input, options.get("files"))

    async def create() -> Object:
        request: TaskRequest = {**task, "key": await request_key(attempt, callee.key, id or identity)}
        child = await ensure_child(attempt, request)
        if node := current_node.get(attempt):
            node.add_started_child(request)
        return {"child": child, "request": request}

    started = await run_once(
        attempt,
        step_for(id, input),
        create,
        variant=None if id else callee.variant,
        target=None if id else callee.name,
    )
    # If this task is a retry, it may have inherited the step's result from the original task. `started` then
    # holds the id of the original task's child. So prefer this task's own child, if there is one.
    return recorded_child(attempt, started["request"]) or str(started["child"])


async def post(
    attempt: Attempt,
    instruction: Any,
    target: "str | Typed | None",
    conversation: str | None,
    options: Mapping[str, Any],
) -> None:
    check_options(attempt, "task.post()", options, {*TURN_OPTIONS, "target", "conversation"})
    turn: TaskRequest = checked_json(
        "an instruction", turn_request("instruction", instruction, target, options)
    )
    arguments = [turn["instruction"], turn.get("capability"), turn.get("provider_agent_id"), conversation]

    async def send() -> None:
        body = {**turn, "key": options.get("key") or await request_key(attempt, *arguments)}
        try:
            await attempt.api.request("POST", f"{_task_path(attempt)}/turns", body, conversation=conversation)
        except MusterError as error:
            if _lacks_conversation(error):
                raise library_fatal(
                    "this task is not part of a conversation: pass `conversation` to specify where to post"
                ) from error
            # A mismatch means that an earlier attempt posted different content under this key, and then
            # crashed. The turn exists, so this counts as a success.
            if error.code != "idempotency_mismatch" or options.get("key"):
                raise

    with exempt_from_budget(attempt):
        await run_once(attempt, Step("post an instruction"), send, *arguments)


async def set_title(attempt: Attempt, raw_title: str) -> None:
    title = raw_title.strip()[:_TITLE_CHARS_MAX]

    async def patch() -> None:
        try:
            await attempt.api.request("PATCH", f"{_task_path(attempt)}/conversation", {"title": title})
        except MusterError as error:
            if not _lacks_conversation(error):
                raise
            advice = "pass `conversation` when you submit this task or its root task"
            raise library_fatal(f"this task is not part of a conversation: {advice}") from error

    with exempt_from_budget(attempt):
        await run_once(attempt, Step("set the title", reverses_nothing=True), patch, title)


async def schedule(
    attempt: Attempt,
    name: str,
    target: "str | Typed",
    input: Any,
    conversation: str | EllipsisType | None,
    options: Mapping[str, Any],
) -> Object:
    if "user" in options:
        raise library_fatal(
            "task.schedule() does not accept `user`, because the schedule always belongs to the task's "
            "end user"
        )
    check_options(attempt, "a schedule", options, {*SCHEDULE_OPTIONS, "conversation"})
    request = checked_json(
        "a schedule", rest_schedules.schedule_request(target, input, conversation, options)
    )
    declare = functools.partial(rest_schedules.declare, attempt.api, _schedule_path(attempt, name), request)
    return dict(await run_once(attempt, Step(f"schedule {name}"), declare, request))


async def schedules(attempt: Attempt) -> list[Object]:
    read = functools.partial(rest_schedules.list_schedules, attempt.api, f"{_task_path(attempt)}/schedules")
    # A replay normally tells parallel calls apart by their arguments, but these calls have none. So the step
    # gets an id, which makes the replay match the calls to their records by position.
    return list(await run_once(attempt, Step("list schedules", id="schedules", reverses_nothing=True), read))


async def delete_schedule(attempt: Attempt, name: str) -> bool:
    delete = functools.partial(rest_schedules.delete_schedule, attempt.api, _schedule_path(attempt, name))
    return bool(await run_once(attempt, Step(f"delete schedule {name}"), delete, name))
