// The warnings that the library stores with a task. `Attempt.warn` reports them.
//
// The server drops a warning that the task already has. A message must therefore be the same in every replay, so it
// contains names, but no ids, times, inputs or error texts.

export interface Warning {
  code: string;
  message: string;
  remedy: string;
  /** True if an effect may be repeated or skipped. A strict attempt then fails before that effect. */
  stops?: boolean;
  /** The name of the step that the warning is about. */
  step?: string | undefined;
}

const NAMES_MAX = 10;

function listed(names: string[]): string {
  const quotedNames = names.slice(0, NAMES_MAX).map((name) => `'${name}'`);
  return quotedNames.join(", ");
}

export const childInputChanged = (target: string): Warning => ({
  code: "child_input_changed",
  message:
    `The handler calls '${target}' with a new input while an earlier child of that target is unmatched, so the ` +
    "work may be done and paid for twice.",
  remedy:
    "Compute values that change, such as the time, in a step, or give the call an `id`. To repeat the call on " +
    "purpose, retry the task with `from`.",
  stops: true,
});

export const CHILD_BLOCKED: Warning = {
  code: "child_blocked",
  message:
    "A child has been unable to start for five minutes. It may need this task's slot, but the task cannot be parked " +
    "while a step or a branch is running.",
  remedy: "Listen for messages outside steps, and poll with `task.sleep`. Or allow more tasks to run at once.",
};

export const stepInputChanged = (name: string): Warning => ({
  code: "step_input_changed",
  message:
    `A replay passed other arguments to '${name}' than an earlier attempt did. The earlier outcome was used, and ` +
    "the new arguments had no effect.",
  remedy:
    "Compute values that change, such as the time or the rows of a query, in a step. If the difference does not " +
    "matter, give the step an `id`.",
});

export const stepAfterFailure = (name: string): Warning => ({
  code: "step_after_failure",
  message:
    `The step '${name}' ran after a failure and may have undone earlier steps, which another try would not ` +
    "repeat.",
  remedy:
    "If the step undoes work, use `undo` or throw Fatal after it. If it only notifies, move it into a cleanup with " +
    "`defer`.",
  stops: true,
});

export function stepNotReplayed(names: string[], stops: boolean): Warning {
  return {
    code: "step_not_replayed",
    message:
      `The replay did not reach the recorded operations ${listed(names)}, so their work may be repeated ` +
      "or missing.",
    remedy:
      "If you renamed a step, set `formerly` to its former name. For other changes, give the handler a new " +
      "`version`, or retry the task with `from`.",
    stops,
  };
}

export const stepRestarted = (name: string, stops: boolean): Warning => ({
  code: "step_restarted",
  message:
    `The task is parked inside '${name}', which will run again from its first line and repeat any work before the ` +
    "wait.",
  remedy: "Move the wait out of the step, or put the work before the wait into a step of its own.",
  stops,
});

export const timeoutRestarted = (name: string): Warning => ({
  code: "option_ignored",
  message: `The timeout of the step '${name}' does not limit the wait inside it, because the task is parked.`,
  remedy: "To limit a wait, race it against a sleep.",
});

export const stepStillRunning = (name: string): Warning => ({
  code: "step_still_running",
  message: `The step '${name}' timed out but could not be stopped, so it may take effect during or after its next try.`,
  remedy: "Pass `task.stepSignal()` and the step's idempotency key to the step's requests.",
});

export const stepOutlivesAttempt = (name: string): Warning => ({
  code: "step_still_running",
  message:
    `The handler timed out or its worker shut down, but the step '${name}' could not be stopped. It may take ` +
    "effect during or after its next try.",
  remedy: "Pass `task.stepSignal()` and the step's idempotency key to the step's requests.",
});

export const RETRYING_FOR_DAYS: Warning = {
  code: "limit_restarted",
  message:
    "The task keeps asking to run again later, and has finished no step for a week. Each delay extends the default " +
    "deadline, so the task may never end.",
  remedy: "Check that the cause is temporary. To limit the wait, submit the task with a deadline.",
};

export const childLeftRunning = (name: string): Warning => ({
  code: "child_left_running",
  message: `The handler returned without the result of its call '${name}'. That child was not cancelled.`,
  remedy: "Use `task.race`, which cancels the losing children. Use `task.start` for a child that should keep running.",
});

export const credentialInResult = (name: string): Warning => ({
  code: "credential_stored",
  message: `The step '${name}' returned what looks like a credential, which is stored with the task's steps.`,
  remedy: "Fetch the credential inside the step that uses it, and do not return it.",
});

export const raceUncertain = (branch: string): Warning => ({
  code: "race_uncertain",
  message: `The branch '${branch}' lost its race, but may have awaited a wait that began outside the race and ended first.`,
  remedy: "Start each wait inside the branch that needs its result.",
});

export const eventNotReturned = (name: string): Warning => ({
  code: "event_not_returned",
  message:
    `A branch received an event '${name}', began another operation and then lost its race. The event ` +
    "stays consumed, although the branch may not have finished processing it.",
  remedy: "Put only the receive call into the branch, and process the event after the race.",
});

export const listenerUnbound = (name: string): Warning => ({
  code: "listener_unbound",
  message: `A callback from outside the handler wrote output, which was assigned to the running step '${name}'.`,
  remedy: "Inside the step that the output belongs to, wrap the callback with Node's AsyncResource.bind().",
});

export const INPUT_VARIES: Warning = {
  code: "input_varies",
  message: "The input's type gives a different value each time, so this replay has another input than the first run.",
  remedy: "Do not use the time or a random value as a default. Compute such a value in a step.",
};

export const cleanupWithdrawn = (capability: string): Warning => ({
  code: "cleanup_withdrawn",
  message: `The cleanup '${capability}' will not run, because an earlier try of this step withdrew it.`,
  remedy: "Move the defer() and withdraw() calls out of the step.",
  stops: true,
});

export const errorNotRestored = (name: string): Warning => ({
  code: "error_not_restored",
  message:
    `A replay could not restore a class or a value of the error of '${name}', so the handler may have taken ` +
    "another branch than for the original error.",
  remedy: "If the handler's decision depends on that error, catch the error inside the step, and return the decision.",
});

export const messageRepeated = (name: string): Warning => ({
  code: "message_repeated",
  message: `The step '${name}' cannot tell whether its message has arrived, so sending it again may deliver it twice.`,
  remedy:
    "Check whether the message has arrived. To publish exactly once, enable history for the channel with " +
    "`muster app namespace`.",
  stops: true,
});

export const outputNotReplayed = (name: string): Warning => ({
  code: "output_not_replayed",
  message:
    `The step '${name}' streamed too much output to store, so this retry reuses its result but cannot stream the ` +
    "output again.",
  remedy: "Read the output from the earlier task, or return it in the step's result.",
});

export const outputNotTakenBack = (name: string): Warning => ({
  code: "output_not_taken_back",
  message: `The failed operation '${name}' wrote output that was already permanent, so readers still see that output.`,
  remedy: "Catch the failure inside the step or the child, or call the child without `stream`.",
});

export const usageMissing = (model: string): Warning => ({
  code: "usage_missing",
  message: `The model '${model}' reported no usage, so its tokens and cost do not count towards any budget.`,
  remedy: "Turn on usage reporting in the model's client, or report the usage with `use`.",
});

export const usageInterrupted = (model: string): Warning => ({
  code: "usage_missing",
  message: `A response of the model '${model}' was interrupted, so some of its tokens may not count towards any budget.`,
  remedy: "See the provider's bill for the exact amount.",
});

export const amountMissing = (meter: string): Warning => ({
  code: "usage_missing",
  message: `The handler reported no amount for '${meter}', so that usage does not count towards any budget.`,
  remedy: "Turn on usage reporting in the model's client. If nothing was used, report 0.",
});

export const DIRECT_CALL_NOT_METERED: Warning = {
  code: "usage_missing",
  message: "A tool or a callback called the AI SDK directly, so those tokens do not count towards any budget.",
  remedy: "Call `run(currentTask(), …)` instead, or report the usage with `use`.",
};

export const HISTORY_SHORTENED: Warning = {
  code: "history_shortened",
  message: "The message list for the model omits all or part of a text, a file or a tool call.",
  remedy: "If the model needs that content, send it again, or let a tool read it from the history's `parts`.",
};

export const STOP_CONDITION_RESTARTED: Warning = {
  code: "limit_restarted",
  message: "The agent has continued past its `stopWhen` condition, which starts again after each question.",
  remedy: "To limit the whole task, give it a deadline or a budget.",
};

export const TIMEOUT_DELAYED: Warning = {
  code: "limit_restarted",
  message: "Too many votes or negotiations are open, so this one waits, and its timeout starts only after that wait.",
  remedy: "Open fewer at once, or raise the limit that the waiting step names.",
};

export const MESSAGE_UNREAD: Warning = {
  code: "message_unread",
  message: "A steering message arrived after the agent's last model request, so the result ignores it.",
  remedy: "Use a conversation, where such a message becomes the next turn, or read `task.messages` after `run`.",
};

export const MESSAGE_NEVER_READ: Warning = {
  code: "message_unread",
  message: "The task received a steering message, but the handler returned without reading it.",
  remedy: "Use a conversation, where such a message becomes the next turn, or read `task.messages` before returning.",
};

export const BACKGROUND_ERROR: Warning = {
  code: "background_error",
  message: "The handler started background work without awaiting it, and that work threw an error.",
  remedy: "Await the work, or catch its errors. The worker's log has the error.",
};

export const contextNotRestored = (step: string, label: string, reason: string): Warning => ({
  code: "run_state_changed",
  message: `The step '${step}' changed \`${label}\`, and the replay cannot repeat that change, because ${reason}.`,
  remedy:
    "Create the context with the same values in every attempt, and put only plain data into it. Use a public " +
    "property instead of a variable or a #private field. If the value is a cache, keep it in a WeakMap.",
  stops: true,
});

export const VARIABLES_UNSEEN: Warning = {
  code: "run_state_changed",
  message:
    "This replay skips a tool that ran without Node's inspector, so it lacks any change that the tool made to the " +
    "handler's variables or to #private fields.",
  remedy: "Keep what tools change in public properties of their context, or run the worker on Node with its inspector.",
};

export const credentialStored = (step: string, label: string): Warning => ({
  code: "credential_stored",
  message: `The step '${step}' put what looks like a credential into \`${label}\`, which is stored with the task's steps.`,
  remedy: "Keep the credential in a WeakMap or in a client outside the handler, and fetch it again when it is missing.",
});

export const NO_PROGRESS: Warning = {
  code: "no_progress",
  message: "The handler has shown no progress for an hour, and has no timeout. It may hang.",
  remedy: "Cancel the task if it hangs. Give the handler a `timeoutMs`, even a long one.",
};

export const SUMMARY_UNUSABLE: Warning = {
  code: "summary_unusable",
  message: "The conversation's summary is empty or truncated, so this turn uses the full conversation.",
  remedy: "Allow the summarizing model more output tokens.",
};
