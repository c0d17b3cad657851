"""Implements `task.ask` and `task.approve`, which ask a person and record the answer.

The answer may take long, so the waiting task may be *parked*: it leaves the worker, and its handler is
replayed once the answer arrives. The question is recorded on the server, so that the replay does not ask
again.

The `await_turn_*` calls matter only inside `task.race`. They delay a branch of the race until no other branch
can finish earlier.
"""

from typing import Any

from .._attempt.attempt import Attempt
from .._old_records.approvers import as_formerly_asked
from .._old_records.questions import old_question_digests, old_question_name
from .._replay.records import FORMAT, Kind, Record, RecordChanges, is_finished
from .._replay.results import decode_result, encode_result
from .._replay.scope import Operation, Scope, Wait
from .._shared.documents import Answer, Question
from .._shared.encoding import checked_depth
from .._shared.errors import MusterError, ReplayDiverged, library_fatal
from .._shared.parts import ToolCallPart, ToolResultPart
from .._shared.values import Duration, as_text, digest, milliseconds, timestamp_ms
from .race_waits import await_turn_for_outcome, await_turn_for_timer

# The server allows 128 characters in a question's id. This limit is lower, to leave room for a suffix.
_QUESTION_ID_CHARS = 120


async def ask(attempt: Attempt, id: str | None, question: Question, timeout: Duration | None) -> Any:
    return (await ask_for_answer_part(attempt, id, question, timeout)).get("value")


async def ask_for_answer_part(
    attempt: Attempt, id: str | None, question: Question, timeout: Duration | None
) -> Answer:
    expires_ms = None if timeout is None else max(1, milliseconds(timeout))
    # "customer" and "owner" reach the same people, so a parked task may change from one to the other.
    recorded: Question = {**question, "to": "owner"} if question.get("to") == "customer" else question
    # Another default can change neither an answer that was given, nor a question that is open.
    content = {
        name: value for name, value in checked_depth("a question", recorded).items() if name != "default"
    }
    question_digest = digest(content)
    name = str(
        id or old_question_name(attempt.replay.records, attempt.scope().key, recorded) or question_digest
    )
    kind: Kind = "approval" if question["kind"] == "approval" else "question"
    operation = Operation(f"question:{name}", kind, str(id or kind), question_digest)

    async with attempt.operation(operation) as (scope, record):
        accepted_digests = [question_digest]
        if attempt.replay.records.format_of(scope.key) < FORMAT:
            accepted_digests += old_question_digests(recorded)
        if attempt.replay.records.format_of(scope.key) == 0:
            accepted_digests.append(digest(as_formerly_asked(question)))
        if record and record.get("digest") not in accepted_digests:
            raise ReplayDiverged(
                f"the question {name!r} differs from what an earlier attempt asked. A replay must ask "
                "exactly the same question. If the content can vary, compute it in a step"
            )
        if is_finished(record):
            await attempt.replay_output(scope, record)
        else:
            await _ask_and_record(attempt, scope, record, name, question, expires_ms)

        answer: Answer = decode_result(attempt.replay.records.get(scope.key))
        if kind == "approval":
            attempt.replay.recorded_path_of(scope.path[-2]).note_approval(answer.get("value") is True)
        if "error" in answer:
            raise library_fatal(
                f"the question {name!r} was answered with an error: {as_text(answer['error'])}"
            )
        return answer


async def _ask_and_record(
    attempt: Attempt, scope: Scope, record: Record, name: str, question: Question, expires_ms: int | None
) -> None:
    # Clients display an approval next to a tool call. If the approval has no call, write a placeholder call
    # to the task's stream. End users and buyers read that stream, so a question for staff gets no placeholder.
    call: ToolCallPart | None = None
    if (
        question["kind"] == "approval"
        and "call" not in question
        and question.get("to") in (None, "client", "user")
    ):
        suffix = f"-{scope.tries}" if scope.tries > 1 else ""
        question = {**question, "call": f"approval_{digest([attempt.task['id'], scope.key])}{suffix}"}
        arguments = as_text({"prompt": question["prompt"]})
        call = {"type": "tool_call", "id": question["call"], "name": "approval", "arguments": arguments}

    if record.get("status") == "waiting":
        id = record["question"]
        if call:
            await attempt.resume_waiting(scope, record, call)
    else:
        id = _unused_id(attempt, name[:_QUESTION_ID_CHARS])
        await attempt.begin(scope, {"question": id}, call)

    answer = await _await_answer(attempt, scope, {**question, "id": id, "ends_step": False}, expires_ms)
    changes: RecordChanges = {
        "status": "caught" if "error" in answer else "completed",
        **encode_result("an answer", answer),
    }
    await attempt.finish(scope, changes, _approval_result(call["id"], answer) if call else None)


def _approval_result(call: str, answer: Answer) -> ToolResultPart:
    part: ToolResultPart = {"type": "tool_result", "call": call}
    return {**part, "output": "approved"} if answer.get("value") else {**part, "denied": True}


def _unused_id(attempt: Attempt, name: str) -> str:
    number = attempt.last_suffixes.get(name, 1)
    while (id := name if number == 1 else f"{name}-{number}") in attempt.question_ids:
        number += 1
    attempt.last_suffixes[name] = number
    attempt.question_ids.add(id)
    return id


async def _await_answer(attempt: Attempt, scope: Scope, question: Question, expires_ms: int | None) -> Answer:
    id = question["id"]
    outcomes = attempt.outcomes
    # If the question has expired without an answer, first wait to see whether another branch of a race won
    # before the expiry.
    if expiry := attempt.task.get("expired_questions", {}).get(id):
        await await_turn_for_timer(attempt, scope, timestamp_ms(expiry))
        # No other branch won before the question expired, so the task must fail. To make it fail, park it
        # (hand it back to the server to wait). The server fails any parked task that has an expired question.
        attempt.park_for(1)
        attempt.raise_if_ended(scope)

    outcomes.listen(f"question:{id}", lambda: attempt.wake(scope))
    is_open = any(open_question["id"] == id for open_question in attempt.task.get("questions") or ())
    if not outcomes.answer(id) and not is_open:
        try:
            await attempt.send("renew", questions=[question], expires_ms=expires_ms)
        except MusterError as error:
            attempt.raise_if_ended(scope)
            # The library never generates a malformed id. So the server rejects the id only if the question
            # was already answered, and in that case we fetch the answer.
            if error.details.get("field") != "questions[0].id":
                raise library_fatal(str(error)) from error
            # The server needs the record to find the answer. A record from a checkpoint has not been sent yet, so
            # store it first.
            await attempt.save(scope)
            await outcomes.refresh()

    await attempt.wait(scope, Wait(question=id), lambda: outcomes.answer(id))
    await await_turn_for_outcome(attempt, scope, outcomes.time_of(f"question:{id}"))
    return outcomes.answer(id)
