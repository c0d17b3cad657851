"""Typed calls on a node, for pytest. typed.test.mjs has the same for TypeScript."""

from dataclasses import dataclass
from datetime import date

import pydantic
import pytest

from muster_agents import TaskFailed, TaskType, Worker

worker = Worker()


class Day(pydantic.BaseModel, extra="forbid"):
    of_month: int = pydantic.Field(alias="ofMonth")


@dataclass
class Note:
    text: str


PLAN = TaskType("plan", list[int], list[int | str])


@worker.task("due")
def due(task, day: Day) -> date:
    return date(2030, 1, day.of_month) if day.of_month > 0 else "never"


@worker.task("note")
async def note(task, note: Note) -> None:
    yield note.text


@worker.task(PLAN)
async def plan(task, days):
    first = await task.call(due, Day(ofMonth=1), options={"model": "small"})
    assert await task.call(note, Note("hello")) is None
    ends = {end.index: end async for end in task.map(due, [Day(ofMonth=day) for day in days])}
    return [first.day, *(end.error.code if end.error else end.output.day for _, end in sorted(ends.items()))]


@worker.task("misread")
async def misread(task):
    as_number = TaskType("due", Day, int)
    assert [end.error.code async for end in task.map(as_number, [Day(ofMonth=1)])] == ["invalid_output"]
    await task.call(as_number, Day(ofMonth=1))


def test_typed_calls(muster):
    muster.serve(worker)
    assert muster.run(PLAN, [2, 0]).result == [1, 2, "invalid_output"]
    turn = muster.run(due, Day(ofMonth=3), conversation="c")
    assert turn.result == muster.client.task(turn.task.id, due).result() == date(2030, 1, 3)
    assert muster.run(note, Note('{"text": "inner"}')).text == '{"text": "inner"}'
    with pytest.raises(TaskFailed) as failure:
        muster.run("misread")
    assert failure.value.code == "invalid_output"

    with pytest.raises(TypeError, match="Did you mean 'conversation'"):
        muster.run("due", {"ofMonth": 1}, conversaton="c")
