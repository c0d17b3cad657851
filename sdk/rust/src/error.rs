//! Errors, and panics turned into errors.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, Location};
use std::time::Duration;

use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::client::as_text;
use crate::limits::ERROR_BYTES_MAX;
use crate::worker::waits::milliseconds;

/// What others are told in place of a text that is not meant for them.
pub(crate) const FAILED: &str = "The agent's code failed";

/// The error type of this library. The `?` operator converts any [`std::error::Error`] into this
/// type.
///
/// If a hosted method or a task returns an error, the caller receives the error message. A host
/// never sends other error messages or panic messages to clients.
#[derive(Clone, Serialize, Deserialize)]
pub struct Error {
    message: String,
    kind: Kind,
    code: Option<String>,
    details: Box<Value>,
    /// Where it was made, or converted by `?`.
    #[serde(skip)]
    location: Option<&'static Location<'static>>,
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        (&self.message, self.kind, &self.code) == (&other.message, other.kind, &other.code)
    }
}

impl Eq for Error {}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    Other,
    Retryable,
    Panic,
    Fatal,
    RetryAfterMs(u64),
    RetryLaterMs(u64),
}

/// The result type of hooks and of most functions in this library.
pub type Result<T = (), E = Error> = std::result::Result<T, E>;

impl Error {
    /// Creates an error with this message.
    #[must_use]
    #[track_caller]
    pub fn new(message: impl fmt::Display) -> Self {
        let location = Some(Location::caller());
        Self {
            message: message.to_string(),
            kind: Kind::Other,
            code: None,
            details: Box::default(),
            location,
        }
    }

    /// Creates an error that fails a [`Worker`](crate::Worker) task without retrying.
    #[must_use]
    #[track_caller]
    pub fn fatal(message: impl fmt::Display) -> Self {
        Self::new(message).into_fatal()
    }

    /// Creates an error that fails the task without retrying. The message is shown to the end user.
    #[must_use]
    #[track_caller]
    pub fn for_user(message: impl fmt::Display) -> Self {
        Self::fatal(&message).with_details(json!({ "user_message": message.to_string() }))
    }

    /// Creates an error that fails the current try of a [`Worker`](crate::Worker) task. The next
    /// try starts after the given delay.
    #[must_use]
    #[track_caller]
    pub fn retry(after: Duration) -> Self {
        Self {
            kind: Kind::RetryAfterMs(milliseconds(after)),
            ..Self::new("the handler asked for a retry")
        }
    }

    /// Runs the step or handler again after a delay, without counting a failed try. Use this error
    /// when a model provider reports a rate limit, for example.
    #[must_use]
    #[track_caller]
    pub fn retry_later(after: Duration) -> Self {
        Self {
            kind: Kind::RetryLaterMs(milliseconds(after)),
            ..Self::new("the handler asked to run again later")
        }
    }

    /// Returns the server's stable error code, such as `not_found`. For a failed task, the code is
    /// the `type` of the task's error.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        self.code.as_deref()
    }

    /// Returns additional information from the server, such as the name of the invalid `field`.
    #[must_use]
    pub fn details(&self) -> &Value {
        &self.details
    }

    /// Creates the error for a call to a method that does not exist.
    #[must_use]
    pub fn no_such_method(method: &str) -> Self {
        Self::new(format_args!("Method {method} does not exist"))
    }

    /// Creates the error for a method that exists but that clients are not allowed to call.
    #[must_use]
    pub fn not_callable(method: &str) -> Self {
        Self::new(format_args!("Method {method} is not callable"))
    }

    /// Returns whether a retry may succeed.
    ///
    /// This is true if the other agent had no host or was restarted, or if the connection was lost
    /// or overloaded. The failed call may already have run.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.kind == Kind::Retryable
    }

    /// Whether a handler panicked.
    #[must_use]
    pub fn is_panic(&self) -> bool {
        self.kind == Kind::Panic
    }

    pub(crate) fn retryable(message: impl fmt::Display) -> Self {
        Self {
            kind: Kind::Retryable,
            ..Self::new(message)
        }
    }

    pub(crate) fn coded(code: &str, message: impl fmt::Display) -> Self {
        Self {
            code: Some(code.to_owned()),
            location: None,
            ..Self::new(message)
        }
    }

    /// The replay cannot be sure which record an operation has.
    pub(crate) fn diverged(message: String) -> Self {
        Self::coded("replay_diverged", message).into_fatal()
    }

    pub(crate) fn timed_out(message: String) -> Self {
        Self::coded("TimedOut", message)
    }

    pub(crate) fn of_task(error: &Value) -> Self {
        let message = as_text(
            error
                .get("message")
                .filter(|message| !message.is_null())
                .unwrap_or(error),
        );
        Self::coded(error["type"].as_str().unwrap_or("failed"), message)
            .with_details(error["details"].clone())
    }

    pub(crate) fn with_details(self, details: Value) -> Self {
        Self {
            details: Box::new(details),
            ..self
        }
    }

    pub(crate) fn retryable_if(self, is_retryable: bool) -> Self {
        Self {
            kind: if is_retryable {
                Kind::Retryable
            } else {
                Kind::Other
            },
            ..self
        }
    }

    pub(crate) fn into_fatal(self) -> Self {
        Self {
            kind: Kind::Fatal,
            ..self
        }
    }

    /// Makes a permanent refusal by the server fatal, because another try would be refused too.
    pub(crate) fn fatal_if_refused(self) -> Self {
        let may_pass = matches!(
            self.code(),
            None | Some("unreachable" | "agent_unavailable" | "claim_lost")
        );
        if self.kind == Kind::Other && !may_pass {
            self.into_fatal()
        } else {
            self
        }
    }

    pub(crate) fn is_fatal(&self) -> bool {
        self.kind == Kind::Fatal
    }

    pub(crate) fn retry_after_ms(&self) -> Option<u64> {
        if let Kind::RetryAfterMs(ms) | Kind::RetryLaterMs(ms) = self.kind {
            Some(ms)
        } else {
            None
        }
    }

    pub(crate) fn is_retry_later(&self) -> bool {
        matches!(self.kind, Kind::RetryLaterMs(_))
    }

    /// As the error of a worker's task, which may blame a step.
    pub(crate) fn described(&self, step: Option<&str>) -> Value {
        let kind = match self.kind {
            Kind::Other | Kind::Retryable => "Error",
            Kind::Panic => "Panic",
            Kind::Fatal => "Fatal",
            Kind::RetryAfterMs(_) => "Retry",
            Kind::RetryLaterMs(_) => "RetryLater",
        };

        let message = &self.message[..self.message.floor_char_boundary(ERROR_BYTES_MAX)];
        let traceback = self.location.map(|location| format!("at {location}"));
        let mut details = json!({ "traceback": traceback });
        if let Some(step) = step {
            details["step"] = step.into();
        }
        if self.code.is_none() && self.details["user_message"].is_string() {
            details["user_message"] = self.details["user_message"].clone();
        }
        if matches!(self.code(), Some("invalid_input" | "invalid_output")) {
            details["field"] = self.details()["field"].clone();
        }
        json!({ "type": self.code().unwrap_or(kind), "message": message, "details": details })
    }

    pub(crate) fn from_panic(panic: &(dyn Any + Send)) -> Self {
        let text = panic
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| panic.downcast_ref().map(String::as_str));
        Self {
            kind: Kind::Panic,
            location: None,
            ..Self::new(format_args!("panicked: {}", text.unwrap_or("no message")))
        }
    }

    /// The text for the caller of a method or the client of a task.
    pub(crate) fn public_text(&self) -> &str {
        if self.is_panic() {
            FAILED
        } else {
            &self.message
        }
    }
}

/// Runs user code so that a panic ends only that code.
pub(crate) fn contain<T>(work: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .map(|ended| ended.unwrap_or_else(|panic| Err(Error::from_panic(&*panic))))
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

// This is what a program prints that returns the error from `main`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

// This impl is why `Error` cannot implement `std::error::Error` itself.
impl<E: std::error::Error> From<E> for Error {
    #[track_caller]
    fn from(error: E) -> Self {
        Self::new(error)
    }
}

impl From<Error> for Box<dyn std::error::Error + Send + Sync> {
    fn from(error: Error) -> Self {
        error.message.into()
    }
}

impl From<Error> for Box<dyn std::error::Error> {
    fn from(error: Error) -> Self {
        error.message.into()
    }
}
