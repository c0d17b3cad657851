//! The library's error type, and the conversion of panics into errors.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, Location};
use std::time::Duration;

use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::json::{as_text, or_default, view};
use crate::time::milliseconds;

/// The message that callers receive when the real error message is private.
pub(crate) const GENERIC_FAILURE_MESSAGE: &str = "The agent's code failed";
/// Longer error messages are shortened before they are sent to Muster.
pub(crate) const ERROR_BYTES_MAX: usize = 16 * 1024;

/// The fields of [`Error::details`] that the library itself acts on.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ErrorDetails<'a> {
    /// The request field that was invalid.
    #[serde(deserialize_with = "or_default")]
    pub field: Option<&'a str>,
    /// In a `task_not_active` error, the current status of the task.
    #[serde(deserialize_with = "or_default")]
    pub status: Option<&'a str>,
    /// The name of the server setting whose limit was reached.
    #[serde(deserialize_with = "or_default")]
    pub setting: &'a str,
    #[serde(deserialize_with = "or_default")]
    pub limit: Option<u64>,
    /// The minimum delay before the request may be repeated.
    #[serde(deserialize_with = "or_default")]
    pub retry_after_ms: u64,
    /// How long to wait for more budget. It is absent if waiting cannot help.
    #[serde(deserialize_with = "or_default")]
    pub wait_ms: Option<u64>,
    /// The message of [`Error::for_user`].
    #[serde(deserialize_with = "or_default")]
    pub user_message: Option<&'a str>,
    /// The name of the step whose record the server rejected.
    #[serde(deserialize_with = "or_default")]
    pub refused_step: Option<&'a str>,
}

/// The error of a failed task. Workers may report any JSON as their error.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct TaskError<'a> {
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub kind: Option<&'a str>,
    pub message: Option<Value>,
    pub details: Value,
}

/// The error type of this library. The `?` operator converts any [`std::error::Error`] into this
/// type.
///
/// In a hosted agent, an error from a method call or a task is sent to the caller with its message.
/// The messages of all other errors, and of panics, are never sent to clients.
#[derive(Clone, Serialize, Deserialize)]
pub struct Error {
    message: String,
    kind: ErrorKind,
    code: Option<String>,
    details: Box<Value>,
    /// The source location at which the error was created or converted by `?`.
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
enum ErrorKind {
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
            kind: ErrorKind::Other,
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

    /// Creates an error that fails the current run of a [`Worker`](crate::Worker) task, and counts
    /// toward the task's retry limit. The next run starts after the given delay.
    #[must_use]
    #[track_caller]
    pub fn retry(after: Duration) -> Self {
        Self {
            kind: ErrorKind::RetryAfterMs(milliseconds(after)),
            ..Self::new("the handler asked for a retry")
        }
    }

    /// Runs the step or handler again after a delay, without counting toward the retry limit. For
    /// example, use this error when a model provider reports a rate limit.
    #[must_use]
    #[track_caller]
    pub fn retry_later(after: Duration) -> Self {
        Self {
            kind: ErrorKind::RetryLaterMs(milliseconds(after)),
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

    /// Creates the error for a method that clients are not allowed to call, although it exists.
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
        self.kind == ErrorKind::Retryable
    }

    /// Whether a handler panicked.
    #[must_use]
    pub fn is_panic(&self) -> bool {
        self.kind == ErrorKind::Panic
    }

    pub(crate) fn retryable(message: impl fmt::Display) -> Self {
        Self {
            kind: ErrorKind::Retryable,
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

    /// Creates the error for a replay that cannot match an operation to its record.
    pub(crate) fn diverged(message: String) -> Self {
        Self::coded("replay_diverged", message).into_fatal()
    }

    pub(crate) fn timed_out(message: String) -> Self {
        Self::coded("TimedOut", message)
    }

    /// Converts the `error` field of a failed task.
    pub(crate) fn from_task_error(error: &Value) -> Self {
        let fields: TaskError<'_> = view(error);
        let message = as_text(fields.message.as_ref().unwrap_or(error));
        Self::coded(fields.kind.unwrap_or("failed"), message).with_details(fields.details)
    }

    pub(crate) fn known_details(&self) -> ErrorDetails<'_> {
        view(&self.details)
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
                ErrorKind::Retryable
            } else {
                ErrorKind::Other
            },
            ..self
        }
    }

    pub(crate) fn into_fatal(self) -> Self {
        Self {
            kind: ErrorKind::Fatal,
            ..self
        }
    }

    /// Makes the error fatal if the server rejected the request permanently, because another try
    /// would be rejected too.
    pub(crate) fn fatal_if_rejected(self) -> Self {
        let is_transient = matches!(
            self.code(),
            None | Some("unreachable" | "agent_unavailable" | "claim_lost")
        );
        if self.kind == ErrorKind::Other && !is_transient {
            self.into_fatal()
        } else {
            self
        }
    }

    pub(crate) fn is_fatal(&self) -> bool {
        self.kind == ErrorKind::Fatal
    }

    pub(crate) fn retry_after_ms(&self) -> Option<u64> {
        if let ErrorKind::RetryAfterMs(ms) | ErrorKind::RetryLaterMs(ms) = self.kind {
            Some(ms)
        } else {
            None
        }
    }

    pub(crate) fn is_retry_later(&self) -> bool {
        matches!(self.kind, ErrorKind::RetryLaterMs(_))
    }

    /// Returns the error in the format in which a worker reports it. `step` names the step that
    /// failed, if any.
    pub(crate) fn to_report(&self, step: Option<&str>) -> Value {
        let kind = match self.kind {
            ErrorKind::Other | ErrorKind::Retryable => "Error",
            ErrorKind::Panic => "Panic",
            ErrorKind::Fatal => "Fatal",
            ErrorKind::RetryAfterMs(_) => "Retry",
            ErrorKind::RetryLaterMs(_) => "RetryLater",
        };

        let message = &self.message[..self.message.floor_char_boundary(ERROR_BYTES_MAX)];
        let traceback = self.location.map(|location| format!("at {location}"));
        let known = self.known_details();
        let mut details = json!({ "traceback": traceback });
        if let Some(step) = step {
            details["step"] = step.into();
        }
        if self.code.is_none()
            && let Some(user_message) = known.user_message
        {
            details["user_message"] = user_message.into();
        }
        if matches!(self.code(), Some("invalid_input" | "invalid_output")) {
            details["field"] = known.field.into();
        }

        json!({ "type": self.code().unwrap_or(kind), "message": message, "details": details })
    }

    pub(crate) fn from_panic(panic: &(dyn Any + Send)) -> Self {
        let text = panic
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| panic.downcast_ref().map(String::as_str));
        Self {
            kind: ErrorKind::Panic,
            location: None,
            ..Self::new(format_args!("panicked: {}", text.unwrap_or("no message")))
        }
    }

    /// Returns the message for the caller of a method or the client of a task. Panic messages stay
    /// private.
    pub(crate) fn public_text(&self) -> &str {
        if self.is_panic() {
            GENERIC_FAILURE_MESSAGE
        } else {
            &self.message
        }
    }
}

/// Runs user code, and converts a panic into an error.
pub(crate) fn catch_panic<T>(
    work: impl Future<Output = Result<T>>,
) -> impl Future<Output = Result<T>> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .map(|ended| ended.unwrap_or_else(|panic| Err(Error::from_panic(&*panic))))
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

// When `main` returns an error, Rust prints its `Debug` form. `Debug` therefore shows the plain
// message, like `Display`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

// `Error` cannot implement `std::error::Error`, because this impl would then conflict with the
// standard `From<T> for T`.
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
