//! The errors with which an attempt stops its task before an effect would be repeated or skipped.

use serde_json::json;

use crate::error::{Error, REPLAY_DIVERGED, STRICT_STOP};

const NAMES_MAX: usize = 10;
const CHILD_INPUT_CHANGED: &str = "child_input_changed";
const STEP_NOT_REPLAYED: &str = "step_not_replayed";

/// Returns whether an error says that the handler's code does not match the task's records. Other
/// code may match, so the server holds the task.
pub fn is_mismatch(error: &Error) -> bool {
    match error.own_code() {
        Some(STRICT_STOP) => matches!(
            error.details()["warning"].as_str(),
            Some(CHILD_INPUT_CHANGED | STEP_NOT_REPLAYED)
        ),
        code => code == Some(REPLAY_DIVERGED),
    }
}

fn stop(cause: &str, step: &str, message: String) -> Error {
    Error::stop(STRICT_STOP, message).with_details(json!({ "warning": cause, "step": step }))
}

pub fn child_input_changed(target: &str) -> Error {
    let message = format!(
        "The replay passes a new input to '{target}', so that work would be done twice. Compute values \
         that change, such as the time, in a step. If the code has changed, roll it back, or give the \
         handler a new `version`."
    );
    stop(CHILD_INPUT_CHANGED, target, message)
}

/// `names` must not be empty.
pub fn step_not_replayed(names: &[String]) -> Error {
    let listed = names[..names.len().min(NAMES_MAX)].join("', '");
    let message = format!(
        "The replay did not reach the recorded operations '{listed}', so their work would be repeated or \
         missing. If you renamed a step, set `formerly` to its former name. For other changes, roll the \
         code back, and deploy it as a new `version`. If the order of the steps can vary, give each \
         an `id`."
    );
    stop(STEP_NOT_REPLAYED, &names[0], message)
}

/// The step `name` ran after `failed_step` had failed, and the try then ended with `cause`.
pub fn step_after_failure(name: &str, failed_step: &str, cause: &Error) -> Error {
    let message = format!(
        "The step '{name}' ran after a failure and may have reversed earlier steps, which another try \
         would not repeat. If the step reverses work, use `undo` or return Error::fatal after it. If it \
         only notifies, set its option `reverses_nothing`. The failure was: {cause:#}"
    );
    stop("step_after_failure", failed_step, message)
        .with_details(json!({ "cause": cause.to_report(None) }))
}

pub fn step_still_running(name: &str) -> Error {
    let message = format!(
        "A thread of the step '{name}' is still running a minute after its try ended, so another try \
         could double its effect. Check `task.is_cancelled()` regularly in the thread, or pass its \
         requests `task.idempotency_key()`."
    );
    stop("step_still_running", name, message)
}

/// The step `name` needs a replay, which would repeat the step `enclosing`.
pub fn step_not_retryable(name: &str, enclosing: &str) -> Error {
    let message = format!(
        "The step '{name}' asked to run again later, but task.step() can call its function only once, and \
         a replay would repeat the step '{enclosing}'. Run '{name}' with task.step_with(), or make \
         '{enclosing}' `repeatable`."
    );
    stop("step_not_retryable", name, message)
}

pub fn race_uncertain(branch: &str) -> Error {
    let message = format!(
        "The branch '{branch}' may have awaited a wait that began outside its race, so the winner is \
         uncertain. Start each wait inside the branch that needs its result."
    );
    stop("race_uncertain", branch, message)
}

pub fn output_not_replayed(name: &str) -> Error {
    let message = format!(
        "The step '{name}' streamed more output than its record can store, so the stream would lack that \
         output. Retry the task from that step."
    );
    stop("output_not_replayed", name, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tasks_own_mismatch_holds_the_task() {
        let diverged = Error::diverged(Some("pay"), "it differs".into());
        let report = diverged.to_report(None);
        assert_eq!(report["details"]["step"], "pay");
        assert!(is_mismatch(&diverged) && is_mismatch(&child_input_changed("pay")));

        let of_child = Error::from_task_error(&report);
        assert!(!is_mismatch(&of_child) && !is_mismatch(&race_uncertain("paid")));
    }

    #[test]
    fn a_stop_names_its_cause_and_the_failure_behind_it() {
        let failure = Error::new("no truck").with_code("carrier_down");
        let stop = step_after_failure("refund", "ship", &failure);
        assert!(stop.is_fatal());

        let report = stop.to_report(None);
        assert_eq!(report["type"], "strict_stop");
        assert!(stop.to_string().ends_with("The failure was: no truck"));
        assert_eq!(report["details"]["warning"], "step_after_failure");
        assert_eq!(report["details"]["step"], "ship");
        assert_eq!(report["details"]["cause"]["type"], "carrier_down");
    }
}
