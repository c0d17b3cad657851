//! Reads a task's warnings, and tells a waiting caller why no worker takes its task.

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

/// Something about a task that may be wrong, although Muster cannot be sure. See
/// [`TaskHandle::warnings`](crate::client::TaskHandle::warnings).
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TaskWarning {
    /// A stable code, such as `child_input_changed` or `no_worker`.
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
    status: String,
    #[serde(deserialize_with = "objects_or_default")]
    pub warnings: Vec<TaskWarning>,
}

/// The lines that have been logged for one handle.
pub(crate) type LoggedWarnings = Arc<Mutex<HashSet<String>>>;

/// Checks on a task while a caller waits for it, until the task has started.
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

    pub fn stop(&mut self) {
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

    /// Returns a line for each reason why the task is queued, unless that line has been logged.
    fn new_lines(&mut self, task: &Value) -> Vec<String> {
        let condition: TaskCondition = view(task);
        if condition.status != "pending" {
            self.stop();
        }

        let mut lines = Vec::new();
        for warning in condition.warnings {
            let line = format!(
                "task {}: {} {} [{}]",
                self.task_id, warning.message, warning.remedy, warning.code
            );
            if warning.code.starts_with("no_worker") && self.logged.lock().insert(line.clone()) {
                lines.push(line);
            }
        }
        lines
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
    fn each_reason_for_a_queued_task_is_logged_once() {
        let warnings = json!([
            { "code": "possible_loss", "message": "Lost.", "remedy": "Check." },
            { "code": "no_worker_price", "message": "Too cheap.", "remedy": "Pay more." },
        ]);
        let task = json!({ "status": "pending", "warnings": warnings });

        let mut watch = watch();
        assert_eq!(
            watch.new_lines(&task),
            ["task t: Too cheap. Pay more. [no_worker_price]"]
        );
        assert!(watch.new_lines(&task).is_empty());
        assert!(watch.next_check.is_some());

        watch.new_lines(&json!({ "status": "in_progress" }));
        assert!(watch.next_check.is_none());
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
