"""Keeps a sub-agent that runs as one step from repeating its finished tool calls.

Some options of `as_tool` keep the adapter from recording a sub-agent. If the step is interrupted, the sub-agent can
only start again. So its first finished tool call leaves a record, and a later try that finds the record fails the task.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from .._attempt.attempt import Attempt
from .._frameworks.failures import fail_task
from .._operations.background import run_once
from .._operations.meters import exempt_from_budget
from .._operations.steps import Step
from .._shared.context_vars import set_within
from .._shared.errors import library_fatal
from ._unsupported import STORE_OPTIONS

ONE_STEP_OPTIONS = ", ".join(("on_stream", *STORE_OPTIONS))

_STEP_NAME = "note a finished tool call"


@dataclass
class _OneStepRun:
    attempt: Attempt
    has_finished_tool: bool = False


_current_run: ContextVar[_OneStepRun | None] = ContextVar("muster_one_step_run", default=None)


@contextmanager
def as_one_step(attempt: Attempt, agent_name: str) -> Iterator[None]:
    """Start the sub-agent inside this block, which must be in the step of the tool that calls the sub-agent."""
    prefix = f"{attempt.scope().key}/"
    records = attempt.replay.records.all()
    if any(record["key"].startswith(prefix) and record.get("name") == _STEP_NAME for record in records):
        message = (
            f"the sub-agent {agent_name!r} was interrupted, and would repeat a finished tool call if it started "
            "again. If that is safe, retry the task from the start. To let a sub-agent continue where it "
            f"stopped, remove these options from as_tool(): {ONE_STEP_OPTIONS}"
        )
        fail_task(attempt, library_fatal(message))

    with set_within(_current_run, _OneStepRun(attempt)):
        yield


async def note_finished_tool() -> None:
    """Does nothing outside `as_one_step`."""
    run = _current_run.get()
    if not run or run.has_finished_tool:
        return

    async def do_nothing() -> None:
        return None

    run.has_finished_tool = True
    with exempt_from_budget(run.attempt):
        await run_once(run.attempt, Step(_STEP_NAME, reverses_nothing=True), do_nothing)
