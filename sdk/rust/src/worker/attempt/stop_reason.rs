//! The reasons for which a worker interrupts a handler.

use std::fmt;

use crate::error::Error;

/// Why the worker interrupts a handler. It is displayed in snake case, such as `timed_out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopReason {
    /// The task is waiting, and the handler will run again when the wait is over.
    Parked,
    /// The task was cancelled, or its conversation was deleted.
    Cancelled,
    /// The attempt took longer than the handler's
    /// [timeout](crate::worker::HandlerOptions::timeout).
    TimedOut,
    /// The task's deadline has passed.
    Deadline,
    /// The worker is shutting down, and another worker will continue the task.
    Shutdown,
    /// The worker lost the task for another reason, such as a long network outage or a replay that
    /// diverged.
    Lost,
}

impl StopReason {
    /// Reads the reason that the server gives for revoking a claim.
    pub(crate) fn from_revocation(reason: &str) -> Self {
        match reason {
            "cancelled" => Self::Cancelled,
            "deadline" => Self::Deadline,
            _ => Self::Lost,
        }
    }

    /// Returns the reason if `error` shows that this worker no longer holds the task, and `None`
    /// otherwise. A request can fail with such an error before the server's notice arrives that the
    /// task was taken away.
    pub(crate) fn from_error(error: &Error) -> Option<Self> {
        match (error.code()?, error.known_details().status) {
            ("task_not_active", Some("cancelled")) => Some(Self::Cancelled),
            // While a worker holds a task, the server fails the task only if its deadline has
            // passed.
            ("task_not_active", Some("failed")) => Some(Self::Deadline),
            ("task_not_active" | "claim_lost", _) => Some(Self::Lost),
            _ => None,
        }
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Parked => "parked",
            Self::Cancelled => "cancelled",
            Self::TimedOut => "timed_out",
            Self::Deadline => "deadline",
            Self::Shutdown => "shutdown",
            Self::Lost => "lost",
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_refusal_gives_the_reason_of_the_revocation_that_it_overtook() {
        let reason = |code: &str, status: &str| {
            StopReason::from_error(
                &Error::coded(code, "").with_details(json!({ "status": status })),
            )
        };
        assert_eq!(
            reason("task_not_active", "cancelled"),
            Some(StopReason::Cancelled)
        );

        assert_eq!(
            reason("task_not_active", "failed"),
            Some(StopReason::Deadline)
        );
        assert_eq!(
            reason("task_not_active", "completed"),
            Some(StopReason::Lost)
        );
        assert_eq!(reason("claim_lost", "failed"), Some(StopReason::Lost));
        assert_eq!(reason("invalid_payload", "cancelled"), None);
    }
}
