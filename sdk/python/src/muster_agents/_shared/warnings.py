"""The warnings that a worker stores with a task.

The server drops a warning that repeats an earlier one. A message must therefore be the same in every replay,
so it names steps and targets, but no ids, times or inputs.
"""

from collections.abc import Sequence
from typing import NamedTuple

_NAMES_MAX = 10


class WorkerWarning(NamedTuple):
    code: str
    message: str
    remedy: str
    # Whether an effect may be repeated or skipped. A strict worker fails the task in that case.
    stops: bool = False


def child_input_changed(target: str) -> WorkerWarning:
    return WorkerWarning(
        "child_input_changed",
        f"The handler calls '{target}' with a new input while an earlier child of that target is unmatched, so "
        "the work may be done and paid for twice.",
        "Compute values that change, such as the time, in a step, or give the call an `id`. To repeat the call "
        "on purpose, retry the task with `from`.",
        stops=True,
    )


def child_blocked() -> WorkerWarning:
    return WorkerWarning(
        "child_blocked",
        "A child has been unable to start for five minutes. It may need this task's slot, but the task cannot "
        "be parked while a step or a branch is running.",
        "Listen for messages outside steps, and poll with `task.sleep`. Or allow more tasks to run at once.",
    )


def step_input_changed(name: str) -> WorkerWarning:
    return WorkerWarning(
        "step_input_changed",
        f"A replay passed other arguments to '{name}' than an earlier attempt did. The earlier outcome was "
        "used, and the new arguments had no effect.",
        "Compute values that change, such as the time or the rows of a query, in a step. If the difference "
        "does not matter, give the step an `id`.",
    )


def step_after_failure(name: str) -> WorkerWarning:
    return WorkerWarning(
        "step_after_failure",
        f"The step '{name}' ran after a failure and may have undone earlier steps, which another try would not "
        "repeat.",
        "If the step undoes work, use `undo` or raise Fatal after it. If it only notifies, move it into a "
        "cleanup with `defer`.",
        stops=True,
    )


def step_not_replayed(names: Sequence[str], *, stops: bool) -> WorkerWarning:
    return WorkerWarning(
        "step_not_replayed",
        f"The replay did not reach the recorded operations {_listed(names)}, so their work may be repeated or "
        "missing.",
        "If you renamed a step, set `formerly` to its former name. For other changes, give the handler a new "
        "`version`, or retry the task with `from`.",
        stops,
    )


def step_restarted(name: str, *, stops: bool) -> WorkerWarning:
    return WorkerWarning(
        "step_restarted",
        f"The task is parked inside '{name}', which will run again from its first line and repeat any work "
        "before the wait.",
        "Move the wait out of the step, or put the work before the wait into a step of its own.",
        stops,
    )


def cancelled_step_repeated(name: str) -> WorkerWarning:
    return WorkerWarning(
        "step_restarted",
        f"The handler cancelled the step '{name}' in an earlier attempt, but not in this replay, so the step runs "
        "again.",
        "Check the step's effects for duplicates. To abandon a step, use its `timeout` or `task.race`.",
    )


def finished_node_repeated(name: str) -> WorkerWarning:
    return WorkerWarning(
        "step_restarted",
        f"The node '{name}' had finished, but runs again, because the attempt ended while another node's "
        "response was streaming.",
        "Check the node's effects for duplicates, and pass `task.idempotency_key()` to the services that it calls.",
    )


def timeout_restarted(name: str) -> WorkerWarning:
    return WorkerWarning(
        "option_ignored",
        f"The timeout of the step '{name}' does not limit the wait inside it, because the task is parked.",
        "To limit a wait, race it against a sleep.",
    )


def own_timeout_ignored() -> WorkerWarning:
    return WorkerWarning(
        "option_ignored",
        "The handler's asyncio timeout does not limit the wait inside it, because the task is parked.",
        "To limit a wait, pass it and a `task.sleep` to `task.race`.",
    )


def no_progress() -> WorkerWarning:
    return WorkerWarning(
        "no_progress",
        "The handler has shown no progress for an hour, and has no timeout. It may hang.",
        "Cancel the task if it hangs. Give the handler a `timeout`, even a long one.",
    )


def step_still_running(name: str) -> WorkerWarning:
    return WorkerWarning(
        "step_still_running",
        f"The step '{name}' timed out but could not be stopped, so it may take effect during or after its next "
        "try.",
        "Give the step's requests a timeout of their own, and pass them the step's idempotency key.",
    )


def step_outlives_attempt(name: str) -> WorkerWarning:
    return WorkerWarning(
        "step_still_running",
        f"The handler timed out or its worker shut down, but the step '{name}' could not be stopped. It may take "
        "effect during or after its next try.",
        "Check `task.cancelled` regularly in the step, and pass its requests the step's idempotency key.",
    )


def retrying_for_days() -> WorkerWarning:
    return WorkerWarning(
        "limit_restarted",
        "The task keeps asking to run again later, and has finished no step for a week. Each delay extends the "
        "default deadline, so the task may never end.",
        "Check that the cause is temporary. To limit the wait, submit the task with a deadline.",
    )


def child_left_running(name: str) -> WorkerWarning:
    return WorkerWarning(
        "child_left_running",
        f"The handler returned without the result of its call '{name}'. That child was not cancelled.",
        "Use `task.race`, which cancels the losing children. Use `task.start` for a child that should keep running.",
    )


def budget_passed_mid_step() -> WorkerWarning:
    return WorkerWarning(
        "rule_not_enforced",
        "A model request began although a budget is spent, because waiting would have repeated the step that "
        "makes the request.",
        "Make each model request in a step or a node of its own, or let the budget fail the task.",
    )


def credential_in_result(name: str) -> WorkerWarning:
    return WorkerWarning(
        "credential_stored",
        f"The step '{name}' returned what looks like a credential, which is stored with the task's steps.",
        "Fetch the credential inside the step that uses it, and do not return it.",
    )


def race_uncertain(branch: str) -> WorkerWarning:
    return WorkerWarning(
        "race_uncertain",
        f"The branch '{branch}' lost its race, but may have awaited a wait that began outside the race and "
        "ended first.",
        "Start each wait inside the branch that needs its result.",
    )


def event_not_returned(name: str) -> WorkerWarning:
    return WorkerWarning(
        "event_not_returned",
        f"A branch received an event '{name}', began another operation and then lost its race. The event "
        "stays consumed, although the branch may not have finished processing it.",
        "Put only the receive call into the branch, and process the event after the race.",
    )


def result_keys_changed(name: str) -> WorkerWarning:
    return WorkerWarning(
        "result_keys_changed",
        f"The step '{name}' returned a dict whose keys are not strings, and the handler gets them as strings.",
        "Give the step's function a return annotation, which preserves the keys.",
    )


def input_varies() -> WorkerWarning:
    return WorkerWarning(
        "input_varies",
        "The input's type gives a different value each time, so this replay has another input than the first run.",
        "Do not use the time or a random value as a default. Compute such a value in a step.",
    )


def cleanup_withdrawn(capability: str) -> WorkerWarning:
    return WorkerWarning(
        "cleanup_withdrawn",
        f"The cleanup '{capability}' will not run, because an earlier try of this step withdrew it.",
        "Move the defer() and withdraw() calls out of the step.",
        stops=True,
    )


def message_repeated(name: str) -> WorkerWarning:
    return WorkerWarning(
        "message_repeated",
        f"The step '{name}' cannot tell whether its message has arrived, so sending it again may deliver it twice.",
        "Check whether the message has arrived. To publish exactly once, enable history for the channel with "
        "`muster app namespace`.",
        stops=True,
    )


def error_not_restored(name: str) -> WorkerWarning:
    return WorkerWarning(
        "error_not_restored",
        f"A replay could not restore a class or a value of the error of '{name}', so the handler may have taken "
        "another branch than for the original error.",
        "If the handler's decision depends on that error, catch the error inside the step, and return the decision.",
    )


def output_not_replayed(name: str) -> WorkerWarning:
    return WorkerWarning(
        "output_not_replayed",
        f"The step '{name}' streamed too much output to store, so this retry reuses its result but cannot "
        "stream the output again.",
        "Read the output from the earlier task, or return it in the step's result.",
    )


def output_not_taken_back(name: str) -> WorkerWarning:
    return WorkerWarning(
        "output_not_taken_back",
        f"The failed operation '{name}' wrote output that was already permanent, so readers still see that "
        "output.",
        "Catch the failure inside the step or the child, or call the child without `stream`.",
    )


def usage_missing(model: str | None) -> WorkerWarning:
    subject = f"The model '{model}'" if model else "An unnamed model"
    return WorkerWarning(
        "usage_missing",
        f"{subject} reported no usage, so its tokens and cost do not count towards any budget.",
        "Turn on usage reporting in the model's client, or report the usage with `use`.",
    )


def usage_interrupted(model: str | None) -> WorkerWarning:
    subject = f"the model '{model}'" if model else "an unnamed model"
    return WorkerWarning(
        "usage_missing",
        f"A response of {subject} was interrupted, so some of its tokens may not count towards any budget.",
        "See the provider's bill for the exact amount.",
    )


def amount_missing(meter: str) -> WorkerWarning:
    return WorkerWarning(
        "usage_missing",
        f"The handler reported no amount for '{meter}', so that usage does not count towards any budget.",
        "Turn on usage reporting in the model's client. If nothing was used, report 0.",
    )


def agent_not_metered() -> WorkerWarning:
    return WorkerWarning(
        "usage_missing",
        "A tool or a hook ran a Pydantic AI agent directly, so its tokens do not count towards any budget.",
        "Start the agent with Muster's `run`. In a tool, you can instead pass `usage=ctx.usage`.",
    )


def history_shortened() -> WorkerWarning:
    return WorkerWarning(
        "history_shortened",
        "The message list for the model omits all or part of a text, a file or a tool call.",
        "If the model needs that content, send it again, or let a tool read it from the history's `parts`.",
    )


def unanswered_message_hidden() -> WorkerWarning:
    return WorkerWarning(
        "history_shortened",
        "The model no longer sees an unanswered message, which a guardrail rejected together with a later one.",
        "If the model needs that message, send it again.",
    )


def agent_timeout_restarted() -> WorkerWarning:
    return WorkerWarning(
        "limit_restarted",
        "The agent has worked for longer than its `timeout`, which starts again in each replay.",
        "To limit the whole task, give it a deadline or a budget.",
    )


def timeout_delayed() -> WorkerWarning:
    return WorkerWarning(
        "limit_restarted",
        "Too many votes or negotiations are open, so this one waits, and its timeout starts only after that wait.",
        "Open fewer at once, or raise the limit that the waiting step names.",
    )


def message_unread() -> WorkerWarning:
    return WorkerWarning(
        "message_unread",
        "A steering message arrived after the agent's last model request, so the result ignores it.",
        "Use a conversation, where such a message becomes the next turn, or read `task.messages` after `run`.",
    )


def message_never_read() -> WorkerWarning:
    return WorkerWarning(
        "message_unread",
        "The task received a steering message, but the handler returned without reading it.",
        "Use a conversation, where such a message becomes the next turn, or read `task.messages` before returning.",
    )


def answer_replaced() -> WorkerWarning:
    return WorkerWarning(
        "output_not_taken_back",
        "The graph replaced a model's answer after clients had received the original.",
        "If a guardrail checks the answer, pass `stream=False` to run().",
    )


def handoff_filter_bypassed(option: str) -> WorkerWarning:
    return WorkerWarning(
        "option_ignored",
        f"The option `{option}` does not apply to steering messages, so the next agent has received them.",
        "To change or remove steering messages, use `call_model_input_filter`.",
    )


def agent_not_found(name: str, replacement: str) -> WorkerWarning:
    return WorkerWarning(
        "agent_not_found",
        f"The OpenAI agent '{name}' was active at the end of the previous turn, but is no longer in any "
        f"`handoffs` list. This turn starts with the agent '{replacement}' instead.",
        "Keep the agent in a `handoffs` list while conversations still use it.",
    )


def untracked_values_emptied(names: Sequence[str]) -> WorkerWarning:
    return WorkerWarning(
        "run_state_changed",
        f"The graph resumes between two nodes, so its `UntrackedValue` fields {_listed(names)} are empty.",
        "If a later node needs such a value, declare an ordinary field, or let that node create the value again.",
    )


def output_function_repeated() -> WorkerWarning:
    return WorkerWarning(
        "step_restarted",
        "The agent's output could not be stored, so this replay runs its output function and validators again.",
        "Return a value that a step can store, such as a dataclass or a model.",
    )


def context_change_uncertain(subject: str, label: str) -> WorkerWarning:
    return WorkerWarning(
        "run_state_changed",
        f"{_capitalized(subject)} ran again and added new items to `{label}`, which may also contain different "
        "items from its first run, because a parallel call recorded that list.",
        "Let parallel calls change different values, or run them one at a time.",
        stops=True,
    )


def context_change_contested(subject: str, label: str) -> WorkerWarning:
    return WorkerWarning(
        "run_state_changed",
        f"The replay repeats a change to `{label}` that {subject} seems to have made. But the handler's own code "
        "ran at the same time. If that code made the change, the replay may make it twice.",
        "Give code that runs beside an agent no access to the values that the agent's tools change.",
    )


def context_not_restored(subject: str, label: str, reason: str) -> WorkerWarning:
    return WorkerWarning(
        "run_state_changed",
        f"{_capitalized(subject)} changed `{label}`, and the replay cannot repeat that change, because {reason}.",
        "Create the context with the same values in every attempt, and put only storable values into it. If the "
        "attribute is a cache, leave it out in its class's `__getstate__`.",
        stops=True,
    )


def context_maybe_not_restored(subject: str, label: str, reason: str) -> WorkerWarning:
    return WorkerWarning(
        "run_state_changed",
        f"{_capitalized(subject)} may have changed `{label}`, and the replay would lack that change, because "
        f"{reason}.",
        "If later code depends on such a change, keep the changed values in a list or dict in the context. If the "
        "object is a cache or is only read, create it outside the handler.",
    )


def credential_stored(subject: str, label: str) -> WorkerWarning:
    return WorkerWarning(
        "credential_stored",
        f"{_capitalized(subject)} put what looks like a credential into `{label}`, which is stored with the "
        "task's steps.",
        "Keep the credential in an attribute that its class's `__getstate__` leaves out, and fetch it again when it "
        "is missing.",
    )


def run_state_changed(subject: str, what: str, advice: str) -> WorkerWarning:
    return WorkerWarning(
        "run_state_changed",
        f"{_capitalized(subject)} changed {what}, and a replay would not repeat that change.",
        f"{_capitalized(advice)}.",
    )


def _listed(names: Sequence[str]) -> str:
    return ", ".join(f"'{name}'" for name in names[:_NAMES_MAX])


def _capitalized(text: str) -> str:
    return text[:1].upper() + text[1:]
