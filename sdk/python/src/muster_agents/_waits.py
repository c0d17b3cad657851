"""The operations that wait: questions, children, sleeps and steering messages."""

import asyncio
import itertools
import time
from collections.abc import AsyncGenerator
from typing import Any

from ._api import path_of
from ._attempt import Attempt, is_already_answered
from ._client import create_task
from ._errors import ChildFailed, Fatal, MusterError
from ._history import text_of
from ._replay import Scope, Wait
from ._values import Duration, Object, as_text, copy_json, digest, milliseconds

# Leaves room for a suffix within the server's 128.
_QUESTION_ID_CHARS = 120


async def ask(attempt: Attempt, id: str | None, question: Object, timeout: Duration | None) -> Any:
    asked = digest(question)
    name = str(id or asked)
    async with attempt.operation(f"question:{name}") as scope:
        entry = attempt.replay.entries.get(scope.key)
        if entry and entry["digest"] != asked:
            raise Fatal(
                f"the question {name!r} differs from the one that an earlier attempt asked under this id"
            )
        call = None
        if question["kind"] == "approval" and "call" not in question:
            question["call"] = f"approval_{digest([attempt.task['id'], scope.key])}"
            arguments = as_text({"prompt": question["prompt"]})
            call = {"type": "tool_call", "id": question["call"], "name": "approval", "arguments": arguments}
        if not entry:
            entry = {"question": _unused_id(attempt, name[:_QUESTION_ID_CHARS]), "digest": asked}
            await attempt.commit(scope, entry, call)
        if "answer" not in entry:
            question |= {"id": entry["question"], "ends_step": False}
            entry = {**entry, "answer": await _await_answer(attempt, scope, question, timeout)}
            outcome = {"output": "approved"} if entry["answer"].get("value") else {"denied": True}
            await attempt.commit(
                scope, entry, call and {"type": "tool_result", "call": call["id"], **outcome}
            )
        if "error" in entry["answer"]:
            raise Fatal(
                f"the question {name!r} was answered with an error: {as_text(entry['answer']['error'])}"
            )
        return copy_json(entry["answer"].get("value"))


def _unused_id(attempt: Attempt, name: str) -> str:
    candidates = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    id = next(id for id in candidates if id not in attempt.question_ids)
    attempt.question_ids.add(id)
    return id


async def _await_answer(attempt: Attempt, scope: Scope, question: Object, timeout: Duration | None) -> Object:
    expires_ms = None if timeout is None else max(1, milliseconds(timeout))
    try:
        await attempt.send("renew", questions=[question], expires_ms=expires_ms)
        await attempt.wait(scope, Wait(question=question), f"question:{question['id']}")
    except MusterError as error:
        if not is_already_answered(error):
            raise Fatal(str(error)) from error
    while not (answer := (await _answers(attempt)).get(question["id"])):
        # The history ends at the last step, and other output may lie between that and the answer.
        await attempt.commit(scope, attempt.replay.entries[scope.key])
    return answer


async def _answers(attempt: Attempt) -> dict[str, Object]:
    parts = (await attempt.api.turn(attempt.task["id"]))["parts"]
    return {part["question"]: part for part in parts if part["type"] == "answer"}


async def call(attempt: Attempt, target: str, input: Any, id: str | None, fields: Object) -> Any:
    api = attempt.api
    async with attempt.operation(f"call:{id or f'{target}:{digest(input)}'}") as scope:
        entry = attempt.replay.entries.get(scope.key)
        if entry:
            child = await api.request("GET", path_of("tasks", entry["child"]))
        else:
            link = {"parent_task_id": attempt.task["id"], "key": digest(scope.key)}
            child = await create_task(api, target, input, **fields, **link)
            entry = {"child": child["id"]}
            await attempt.commit(scope, entry, _task_part(child))
        while child["status"] in ("pending", "in_progress"):
            await attempt.wait(scope, Wait(child=child["id"]), f"child:{child['id']}")
            child = await api.request("GET", path_of("tasks", child["id"]))
        if "text" not in entry:
            # The child keeps its output, but its stream expires.
            only_wrote = child["status"] == "completed" and child["output"] is None
            text = text_of((await api.turn(child["id"]))["parts"]) if only_wrote else ""
            entry = {**entry, "text": text}
            await attempt.commit(scope, entry, _task_part(child))
        if child["status"] != "completed":
            raise ChildFailed.of(child["error"])
        return entry["text"] or child["output"]


def _task_part(child: Object) -> Object:
    return {
        "type": "task",
        "id": child["id"],
        "task_id": child["id"],
        "name": child["capability"],
        "status": child["status"],
    }


async def sleep(attempt: Attempt, duration: Duration) -> None:
    # A sleep's key leaves out its duration, which is often computed from the clock.
    async with attempt.operation("sleep") as scope:
        entry = attempt.replay.entries.get(scope.key)
        if not entry:
            entry = {"until": milliseconds(time.time()) + milliseconds(duration)}
            await attempt.commit(scope, entry)
        until = entry["until"] / 1000
        timer = asyncio.get_running_loop().call_later(until - time.time(), attempt.announce, scope.key)
        try:
            await attempt.wait(scope, Wait(until=until), scope.key)
        finally:
            timer.cancel()


async def messages(attempt: Attempt, wait: bool) -> AsyncGenerator[str, None]:
    scope = attempt.scope()
    entries = attempt.replay.entries
    prefix = scope.next_key("messages")
    for key in (f"{prefix}/{number}" for number in itertools.count(1)):
        while key not in entries:
            if scope.is_replaying and not wait:
                return
            attempt.news.discard("messages")
            if message := await _untaken_message(attempt):
                attempt.take_message(key, message)
            elif wait:
                await attempt.until(lambda: "messages" in attempt.news)
            else:
                return
        yield entries[key]["value"]


async def _untaken_message(attempt: Attempt) -> Object | None:
    path = f"{path_of('tasks', attempt.task['id'])}/messages"
    steering = await attempt.api.request("GET", path, steering=True)
    attempt.raise_if_ended()
    taken = {entry.get("message") for entry in attempt.replay.entries.values()}
    return next((message for message in steering if message["id"] not in taken), None)
