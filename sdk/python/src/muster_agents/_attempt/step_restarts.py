"""Reports the steps that parking a task interrupts.

A parked task is replayed, so a step that encloses the wait runs again from its first line. The library cannot see
whether the step's function had an effect before the wait. It only sees whether the function awaited something else
before it first used the task. That is probably a request, so a strict worker stops. A later delay may come from the
task itself, for example from `acquire`, so it is only reported. So is a slow stretch of code before or between
operations, which is the only sign of a blocking call.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from .._replay.scope import Scope, StepTry
from .._shared import warnings
from .attempt import Attempt, current_context
from .start_order import FixedStartWindow


def watch_current_step(*, has_timeout: bool = False) -> None:
    """Notes that the caller's step begins to run the application's code."""
    if context := current_context.get():
        context.scope.step_try = StepTry(has_timeout)


def watch_for_other_work(attempt: Attempt) -> None:
    """Call this just before the function of a watched step is awaited."""
    context = current_context.get()
    if not context or not (step_try := context.scope.step_try):
        return
    step_try.is_awaited = True
    step_try.stretch_began_at = time.monotonic()

    def note_other_work() -> None:
        step_try.has_awaited_other_work = not step_try.has_used_task

    FixedStartWindow(attempt.loop, note_other_work).open()


def note_use_from_thread() -> None:
    """A step that awaits a thread, such as a framework's synchronous tool, may have done nothing else so far."""
    context = current_context.get()
    if context and (step_try := context.scope.step_try) and not step_try.has_used_task:
        step_try.has_used_task = True
        step_try.has_awaited_other_work = False


@contextmanager
def running_agent() -> Iterator[None]:
    """Use this while an adapter runs an AI agent. Its requests and tools are steps, so a restart repeats none."""
    context = current_context.get()
    step_try = context.scope.step_try if context else None
    if not context or not step_try:
        yield
        return

    # Creating an agent and its model's client is slow, but has no effect.
    step_try.stretch_began_at = None
    step_try.running_agent_count += 1
    try:
        yield
    finally:
        step_try.running_agent_count -= 1
        if not context.scope.open_children:
            step_try.begin_stretch()


def warn_of_restarts(attempt: Attempt) -> None:
    """Call this before the task is parked. A strict attempt may end."""
    scopes = [attempt.replay.root]
    while scopes:
        scope = scopes.pop()
        scopes.extend(scope.open_children)
        # A step without open operations waits for its next try or for capacity.
        if scope.step_try and scope.open_children:
            _warn_of_restart(attempt, scope, scope.step_try)


def _warn_of_restart(attempt: Attempt, scope: Scope, step_try: StepTry) -> None:
    name = scope.operation.label
    if step_try.has_timeout:
        attempt.warn(warnings.timeout_restarted(name))
    if "idempotency_key" in scope.state:
        return

    has_inner_step = any(record["kind"] == "step" for record in attempt.replay.records.children_of(scope.key))
    was_delayed = step_try.has_delayed_operation or step_try.has_slow_stretch
    if step_try.has_awaited_other_work or was_delayed or not has_inner_step:
        attempt.warn(warnings.step_restarted(name, stops=step_try.has_awaited_other_work))
