//! The codes of the warnings, and the texts of those that the libraries raise.

/// A code, its message and its remedy.
const WORKER_WARNINGS: &[(&str, &str, &str)] = &[
    (
        "agent_not_found",
        "The agent that ended the previous turn is in no `handoffs` list, so this turn starts with the \
         agent that was passed to `run`.",
        "Keep an agent in a `handoffs` list while conversations use it.",
    ),
    (
        "answer_truncated",
        "A model's answer is incomplete, for example because of a token limit or a content filter.",
        "Raise the token limit, or shorten the conversation's history.",
    ),
    (
        "background_error",
        "Work that the handler did not await has failed. The worker's log has the error.",
        "Await the work, or catch its errors.",
    ),
    (
        "child_blocked",
        "A child has been unable to start for five minutes. It may need this task's slot, which the \
         task cannot give up while a step or a branch is running code.",
        "Listen for messages outside steps, and poll with the task's `sleep`. Or allow more tasks to \
         run at once.",
    ),
    (
        "history_shortened",
        "The model does not see all of the conversation's messages, files or tool calls.",
        "If the model needs that content, send it again, or let a tool read it from the history.",
    ),
    (
        "message_unread",
        "The task received a steering message, but ended without using it.",
        "Use a conversation, where such a message becomes the next turn, or read the task's \
         `messages` before returning.",
    ),
    (
        "no_progress",
        "The handler has shown no progress for an hour, and has no timeout. It may hang.",
        "Cancel the task if it hangs. Give the handler a timeout, even a long one.",
    ),
    (
        "option_ignored",
        "An option has no effect here.",
        "Remove the option.",
    ),
    (
        "step_input_changed",
        "A replay passed other arguments to a finished step, which returned its recorded result.",
        "Compute values that change, such as the time, in a step. If the difference does not matter, \
         give the step an `id`.",
    ),
    (
        "summary_unusable",
        "The summary of the chat was empty or cut off, so this turn did not shorten the chat.",
        "Raise the output token limit of the model that writes the summary.",
    ),
    (
        "tool_repeated",
        "A tool may have run twice, because its first result was never stored.",
        "Give the tool an idempotency key, such as the id of its call.",
    ),
    (
        "usage_missing",
        "Some usage was not reported, so it is missing from the totals.",
        "Turn on usage reporting in the model's client, or report the usage with the task's `use`.",
    ),
];

/// The codes of the other warnings that the server stores.
const SERVER_CODES: &[&str] = &[
    "cleanup_failed",
    "cleanup_repeated",
    "cleanup_skipped",
    "cleanup_started_early",
    "event_unread",
    "message_unhandled",
    "undo_not_run",
];

/// A task stores the first warning with such a code even if it is full, because a person may have to act.
pub(super) const SERIOUS_CODES: &[&str] = &[
    "cleanup_failed",
    "cleanup_skipped",
    "cleanup_started_early",
    "tool_repeated",
    "undo_not_run",
];

/// Returns the message and the remedy for a code that a worker has sent without them.
pub(super) fn text_for_worker(code: &str) -> Option<(&'static str, &'static str)> {
    let (_, message, remedy) = WORKER_WARNINGS.iter().find(|(known, ..)| *known == code)?;
    Some((message, remedy))
}

/// Returns the codes that have a series of their own in the metric. A worker may send any other code.
pub fn known_codes() -> impl Iterator<Item = &'static str> {
    let worker_codes = WORKER_WARNINGS.iter().map(|(code, ..)| code);
    worker_codes.chain(SERVER_CODES).copied()
}
