"""Handles output that the application writes from a thread of its own, or from a callback.

Output is recorded with the step that wrote it, but a new thread does not know which step started it. This
module works out the step from the steps that are currently running.
"""

from .._attempt.attempt import Attempt, current_context
from .._shared.errors import library_fatal
from .._shared.parts import WorkerPart


async def write_from_any_thread(attempt: Attempt, part: WorkerPart) -> None:
    """Writes a part, even if the calling thread does not know which step it is in.

    A new thread inherits no context variables, and a shared client's callback may have those of another task. If only
    one step is running, the write belongs to that step.
    """
    if attempt.own_context() or not attempt.replay.root.open_children:
        return await attempt.write(part)

    attempt.raise_if_ended()
    # Ignore the tries that were abandoned, for example after a timeout. Abandoning a try increases the step's
    # `generation`, so the two numbers below then differ.
    running = [context for context in attempt.running_steps if context.generation == context.scope.generation]
    innermost = max(running, key=lambda context: len(context.scope.path), default=None)
    # The write belongs to the innermost step only if no other step could have made it. Every other running
    # step must enclose the innermost step, and no operation may be open inside it.
    if (
        not innermost
        or innermost.scope.open_children
        or any(context.scope not in innermost.scope.path for context in running)
    ):
        error = library_fatal(
            "a thread or a callback wrote output, but Muster cannot determine which step the output belongs to. "
            "Start a thread inside its step, and pass on the step's context: "
            "`Thread(target=contextvars.copy_context().run, args=[function])`. Let a callback put its output "
            "into a queue that the step reads"
        )
        # Fail the whole task. An exception alone would end only the thread or the callback, and its output would
        # be lost silently.
        attempt.fail_with(error)
        raise error

    token = current_context.set(innermost)
    try:
        await attempt.write(part)
    finally:
        current_context.reset(token)
