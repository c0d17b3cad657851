//! Reads a task's warnings, and tells a waiting caller why its task is held or no worker takes it.

use std::collections::HashSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use crate::client::transport::api::{Api, task_path};
use crate::json::{objects_or_default, or_default, view};
use crate::logging::log_warning;

const FIRST_CHECK_AFTER: Duration = Duration::from_secs(3);
const SECOND_CHECK_AFTER: Duration = Duration::from_secs(12);
const LATER_CHECKS_AFTER: Duration = Duration::from_secs(60);
/// All handles of a client share this pause, so that thousands of waiting handles cost the server
/// no more than one.
const CLIENT_PAUSE: Duration = Duration::from_secs(1);

/// Something about a task that may need attention. See
/// [`TaskHandle::warnings`](crate::client::TaskHandle::warnings).
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TaskWarning {
    /// A stable code, such as `step_input_changed` or `no_worker`.
    pub code: String,
    /// What happened.
    pub message: String,
    /// What to do about the warning.
    pub remedy: String,
    /// The time of the warning, in RFC 3339 format.
    pub at: String,
}

/// The fields of a task that tell whether it needs attention.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct TaskCondition {
    #[serde(deserialize_with = "or_default")]
    hold: Option<TaskHold>,
    #[serde(deserialize_with = "objects_or_default")]
    pub warnings: Vec<TaskWarning>,
}

/// Says why an open task does not run. Another owner gets none of these fields.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TaskHold {
    reason: String,
    step: Option<String>,
    message: String,
}

impl TaskHold {
    fn describe(&self) -> String {
        let message = &self.message;
        if self.reason != "replay_diverged" {
            return format!("The task is held. {message}").trim_end().to_owned();
        }

        let place = self.step.as_ref().map(|step| format!(" at '{step}'"));
        format!(
            "The task is held{}, because its code has changed or is not deterministic: {message}",
            place.unwrap_or_default()
        )
    }
}

/// The lines that have been logged for one handle.
pub(crate) type LoggedWarnings = Arc<Mutex<HashSet<String>>>;

/// Checks on a task while a caller waits for it.
pub(crate) struct QueueWatch {
    api: Arc<Api>,
    task_id: String,
    logged: LoggedWarnings,
    /// This is `None` once no further check is needed.
    next_check: Option<Instant>,
    next_pause: Duration,
}

impl QueueWatch {
    pub fn new(api: Arc<Api>, task_id: &str, logged: LoggedWarnings) -> Self {
        Self {
            api,
            task_id: task_id.to_owned(),
            logged,
            next_check: Some(Instant::now() + FIRST_CHECK_AFTER),
            next_pause: SECOND_CHECK_AFTER,
        }
    }

    fn stop(&mut self) {
        self.next_check = None;
    }

    /// Runs the checks. You can drop the future and call this method again later.
    pub async fn run(&mut self) -> ! {
        while let Some(due) = self.next_check {
            sleep_until(due).await;
            self.next_check = Some(Instant::now() + self.next_pause);
            self.next_pause = LATER_CHECKS_AFTER;
            if self.take_turn() {
                self.check().await;
            }
        }
        pending().await
    }

    fn take_turn(&self) -> bool {
        let mut last_check = self.api.last_queue_check.lock();
        let is_free = last_check.is_none_or(|last| last.elapsed() >= CLIENT_PAUSE);
        if is_free {
            *last_check = Some(Instant::now());
        }
        is_free
    }

    async fn check(&mut self) {
        // An end user's token may not read the task, and end users are shown no warnings.
        let client = self.api.http.with_current_key().await;
        if client.is_ok_and(|client| client.has_user_token()) {
            return self.stop();
        }

        let path = task_path(&self.task_id, "");
        let response = self
            .api
            .request_once(Method::GET, &path, &Value::Null)
            .await;
        match response {
            Ok(task) => {
                for line in self.new_lines(&task) {
                    log_warning(&line);
                }
            }
            // The caller's own wait reports any error that matters.
            Err(error) if error.is_retryable() => {}
            Err(_) => self.stop(),
        }
    }

    /// Returns a line for each reason why the task is held or queued, unless it has been logged.
    fn new_lines(&self, task: &Value) -> Vec<String> {
        let condition: TaskCondition = view(task);
        let mut reasons = Vec::new();
        if let Some(hold) = condition.hold {
            reasons.push(format!("{} [held]", hold.describe()));
        }
        for warning in condition.warnings {
            if warning.code.starts_with("no_worker") {
                reasons.push(format!(
                    "{} {} [{}]",
                    warning.message, warning.remedy, warning.code
                ));
            }
        }

        let lines = reasons
            .iter()
            .map(|reason| format!("task {}: {reason}", self.task_id));
        lines
            .filter(|line| self.logged.lock().insert(line.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn watch() -> QueueWatch {
        let api = Api::new("http://127.0.0.1:1", "key", "MUSTER_KEY").unwrap();
        QueueWatch::new(api, "t", LoggedWarnings::default())
    }

    #[test]
    fn each_reason_for_a_queued_or_held_task_is_logged_once() {
        let warnings = json!([
            { "code": "no_progress", "message": "Silent.", "remedy": "Check." },
            { "code": "no_worker_price", "message": "Too cheap.", "remedy": "Pay more." },
        ]);
        let task = json!({ "status": "pending", "warnings": warnings });

        let watch = watch();
        assert_eq!(
            watch.new_lines(&task),
            ["task t: Too cheap. Pay more. [no_worker_price]"]
        );
        assert!(watch.new_lines(&task).is_empty());

        let hold = json!({ "reason": "replay_diverged", "step": "pay", "message": "Roll back." });
        let lines = watch.new_lines(&json!({ "hold": hold }));
        assert!(lines[0].starts_with("task t: The task is held at 'pay', because"));
        let lines = watch.new_lines(&json!({ "hold": { "since": "2026-01-01T00:00:00.000Z" } }));
        assert_eq!(lines, ["task t: The task is held. [held]"]);
    }

    #[tokio::test]
    async fn an_end_users_client_makes_no_check() {
        let api = Api::new("http://127.0.0.1:1", "claims.signature", "MUSTER_KEY").unwrap();
        let mut watch = QueueWatch::new(api, "t", LoggedWarnings::default());
        // A request to this address would fail in a way that keeps the watch going.
        watch.check().await;
        assert!(watch.next_check.is_none());
    }

    #[test]
    fn the_handles_of_a_client_take_turns() {
        let first = watch();
        let second = QueueWatch::new(first.api.clone(), "u", LoggedWarnings::default());
        assert!(first.take_turn());
        // A time in the future keeps the test independent of the machine's speed.
        *first.api.last_queue_check.lock() = Some(Instant::now() + LATER_CHECKS_AFTER);
        assert!(!second.take_turn());
    }
}
