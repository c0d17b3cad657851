//! The warnings that a worker stores with a task. All three libraries use the same codes and
//! sentences.
//!
//! The server drops a warning that repeats an earlier one. A message must therefore be the same in
//! every replay, so it names steps and targets, but no ids, times or inputs.

use std::collections::HashMap;
use std::fmt;

use serde::Serialize;
use serde_json::json;

use crate::error::Error;

const NAMES_MAX: usize = 10;
/// The server stores no more warnings with one code.
const PER_CODE_MAX: usize = 3;

const UNSTOPPED_THREAD_REMEDY: &str = "Check `task.is_cancelled()` regularly in the step's thread, and \
     pass its requests the step's idempotency key.";

#[derive(Serialize)]
pub struct Warning {
    code: &'static str,
    message: String,
    remedy: &'static str,
    /// Whether an effect may be repeated or skipped. A strict attempt then fails the task.
    #[serde(skip)]
    pub stops: bool,
    #[serde(skip)]
    cause: Option<StepFailure>,
}

/// The failure that a strict attempt would otherwise have reported.
struct StepFailure {
    step: String,
    error: Error,
}

impl Warning {
    fn new(code: &'static str, message: String, remedy: &'static str) -> Self {
        Self {
            code,
            message,
            remedy,
            stops: false,
            cause: None,
        }
    }

    fn stopping(self) -> Self {
        Self {
            stops: true,
            ..self
        }
    }

    pub fn history_shortened() -> Self {
        let message =
            "The message list for the model omits all or part of a text, a file or a tool call.";
        let remedy = "If the model needs that content, send it again, or let a tool read it from the \
             history's `parts`.";
        Self::new("history_shortened", message.into(), remedy)
    }

    pub fn child_input_changed(target: &str) -> Self {
        let message = format!(
            "The handler calls '{target}' with a new input while an earlier child of that target is \
             unmatched, so the work may be done and paid for twice."
        );
        let remedy = "Compute values that change, such as the time, in a step, or give the call an `id`. To \
             repeat the call on purpose, retry the task with `from`.";
        Self::new("child_input_changed", message, remedy).stopping()
    }

    pub fn child_blocked() -> Self {
        let message = "A child has been unable to start for five minutes. It may need this task's slot, \
             but the task cannot be parked while a step or a branch is running.";
        let remedy = "Listen for messages outside steps, and poll with `task.sleep`. Or allow more \
             tasks to run at once.";
        Self::new("child_blocked", message.into(), remedy)
    }

    pub fn step_input_changed(name: &str) -> Self {
        let message = format!(
            "A replay passed other arguments to '{name}' than an earlier attempt did. The earlier outcome \
             was used, and the new arguments had no effect."
        );
        let remedy =
            "Compute values that change, such as the time or the rows of a query, in a step.";
        Self::new("step_input_changed", message, remedy)
    }

    /// The step `name` ran after `failed_step` had failed, and the try then ended with `error`.
    pub fn step_after_failure(name: &str, failed_step: &str, error: &Error) -> Self {
        let message = format!(
            "The step '{name}' ran after a failure and may have undone earlier steps, which another try \
             would not repeat."
        );
        let remedy = "If the step undoes work, use `undo` or return Error::fatal after it. If it only \
             notifies, move it into a cleanup with `defer`.";
        Self {
            cause: Some(StepFailure {
                step: failed_step.to_owned(),
                error: error.clone(),
            }),
            ..Self::new("step_after_failure", message, remedy).stopping()
        }
    }

    pub fn step_not_replayed(names: &[String], stops: bool) -> Self {
        let listed = listed(names);
        let message = format!(
            "The replay did not reach the recorded operations {listed}, so their work may be repeated or \
             missing."
        );
        let remedy = "If you renamed a step, set `formerly` to its former name. For other changes, give the \
             handler a new `version`, or retry the task with `from`.";
        Self {
            stops,
            ..Self::new("step_not_replayed", message, remedy)
        }
    }

    pub fn step_restarted(name: &str, stops: bool) -> Self {
        let message = format!(
            "The task is parked inside '{name}', which will run again from its first line and repeat any \
             work before the wait."
        );
        let remedy = "Move the wait out of the step, or put the work before the wait into a step of its own.";
        Self {
            stops,
            ..Self::new("step_restarted", message, remedy)
        }
    }

    pub fn timeout_restarted(name: &str) -> Self {
        let message = format!(
            "The timeout of the step '{name}' does not limit the wait inside it, because the task is parked."
        );
        let remedy = "To limit a wait, race it against a sleep.";
        Self::new("option_ignored", message, remedy)
    }

    pub fn step_still_running(name: &str) -> Self {
        let message = format!(
            "The step '{name}' timed out but could not be stopped, so it may take effect during or after its \
             next try."
        );
        Self::new("step_still_running", message, UNSTOPPED_THREAD_REMEDY)
    }

    pub fn step_outlives_attempt(name: &str) -> Self {
        let message = format!(
            "The handler timed out or its worker shut down, but the step '{name}' could not be stopped. It \
             may take effect during or after its next try."
        );
        Self::new("step_still_running", message, UNSTOPPED_THREAD_REMEDY)
    }

    pub fn retrying_for_days() -> Self {
        let message = "The task keeps asking to run again later, and has finished no step for a week. Each \
             delay extends the default deadline, so the task may never end.";
        let remedy = "Check that the cause is temporary. To limit the wait, submit the task with a deadline.";
        Self::new("limit_restarted", message.into(), remedy)
    }

    pub fn child_left_running(name: &str) -> Self {
        let message = format!(
            "The handler returned without the result of its call '{name}'. That child was not cancelled."
        );
        let remedy = "Use `task.race`, which cancels the losing children. Use `task.start` for a child \
             that should keep running.";
        Self::new("child_left_running", message, remedy)
    }

    pub fn message_never_read() -> Self {
        let message =
            "The task received a steering message, but the handler returned without reading it.";
        let remedy = "Use a conversation, where such a message becomes the next turn, or read \
             `task.messages` before returning.";
        Self::new("message_unread", message.into(), remedy)
    }

    pub fn race_uncertain(branch: &str) -> Self {
        let message = format!(
            "The branch '{branch}' lost its race, but may have awaited a wait that began outside the race \
             and ended first."
        );
        let remedy = "Start each wait inside the branch that needs its result.";
        Self::new("race_uncertain", message, remedy)
    }

    pub fn event_not_returned(name: &str) -> Self {
        let message = format!(
            "A branch received an event '{name}', began another operation and then lost its race. The event \
             stays consumed, although the branch may not have finished processing it."
        );
        let remedy =
            "Put only the receive call into the branch, and process the event after the race.";
        Self::new("event_not_returned", message, remedy)
    }

    pub fn cleanup_withdrawn(capability: &str) -> Self {
        let message = format!(
            "The cleanup '{capability}' will not run, because an earlier try of this step withdrew it."
        );
        let remedy = "Move the defer() and withdraw() calls out of the step.";
        Self::new("cleanup_withdrawn", message, remedy).stopping()
    }

    pub fn message_repeated(name: &str) -> Self {
        let message = format!(
            "The step '{name}' cannot tell whether its message has arrived, so sending it again may \
             deliver it twice."
        );
        let remedy = "Check whether the message has arrived. To publish exactly once, enable history for \
             the channel with `muster app namespace`.";
        Self::new("message_repeated", message, remedy).stopping()
    }

    pub fn output_not_replayed(name: &str) -> Self {
        let message = format!(
            "The step '{name}' streamed too much output to store, so this retry reuses its result but \
             cannot stream the output again."
        );
        let remedy = "Read the output from the earlier task, or return it in the step's result.";
        Self::new("output_not_replayed", message, remedy)
    }

    pub fn output_not_taken_back(name: &str) -> Self {
        let message = format!(
            "The failed operation '{name}' wrote output that was already permanent, so readers still see \
             that output."
        );
        let remedy =
            "Catch the failure inside the step or the child, or call the child without `stream`.";
        Self::new("output_not_taken_back", message, remedy)
    }

    pub fn timeout_delayed() -> Self {
        let message = "Too many votes or negotiations are open, so this one waits, and its timeout starts only after that wait.";
        let remedy = "Open fewer at once, or raise the limit that the waiting step names.";
        Self::new("limit_restarted", message.to_owned(), remedy)
    }

    pub fn no_progress() -> Self {
        Self::new(
            "no_progress",
            "The handler has shown no progress for an hour, and has no timeout. It may hang."
                .to_owned(),
            "Cancel the task if it hangs. Give the handler a `timeout`, even a long one.",
        )
    }

    /// Returns the error with which a strict attempt fails the task.
    pub fn to_error(&self) -> Error {
        let mut message = format!("{} {}", self.message, self.remedy);
        let mut details = json!({ "warning": self.code });
        if let Some(StepFailure { step, error }) = &self.cause {
            message += &format!(" The failure was: {error:#}");
            details["step"] = step.as_str().into();
            details["cause"] = error.to_report(None);
        }
        Error::strict_stop(message, details)
    }
}

fn listed(names: &[String]) -> String {
    format!("'{}'", names[..names.len().min(NAMES_MAX)].join("', '"))
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} [{}]", self.message, self.remedy, self.code)
    }
}

/// The messages that an attempt has reported, by code.
#[derive(Default)]
pub struct ReportedWarnings(HashMap<&'static str, Vec<String>>);

impl ReportedWarnings {
    /// Returns false if the server would drop the warning.
    pub fn add(&mut self, warning: &Warning) -> bool {
        let messages = self.0.entry(warning.code).or_default();
        let is_new = messages.len() < PER_CODE_MAX && !messages.contains(&warning.message);
        if is_new {
            messages.push(warning.message.clone());
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_reports_each_warning_once_and_three_of_a_code() {
        let mut reported = ReportedWarnings::default();
        let added = ["a", "a", "b", "c", "d"]
            .map(|target| reported.add(&Warning::child_input_changed(target)));
        assert_eq!(added, [true, false, true, true, false]);
        assert!(reported.add(&Warning::cleanup_withdrawn("a")));
    }

    #[test]
    fn a_strict_stop_names_its_warning_and_the_failure_behind_it() {
        let failure = Error::new("no truck").with_code("carrier_down");
        let stop = Warning::step_after_failure("refund", "ship", &failure).to_error();
        assert!(stop.is_fatal());

        let report = stop.to_report(None);
        assert_eq!(report["type"], "strict_stop");
        assert!(stop.to_string().ends_with("The failure was: no truck"));
        assert_eq!(report["details"]["warning"], "step_after_failure");
        assert_eq!(report["details"]["step"], "ship");
        assert_eq!(report["details"]["cause"]["type"], "carrier_down");
    }
}
