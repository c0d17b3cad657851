//! The library's error type, and the conversion of panics into errors.

mod boxed;

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, Location};
use std::time::Duration;

use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::boxed::{BoxedError, adapt_errors};
use crate::json::{as_text, or_default, view};
use crate::time::milliseconds;

/// The message that callers receive when the real error message is private.
pub(crate) const GENERIC_FAILURE_MESSAGE: &str = "The agent's code failed";
/// Longer error messages are shortened before they are sent to Muster.
pub(crate) const ERROR_BYTES_MAX: usize = 16 * 1024;
/// An error keeps at most this many of its sources, because a chain of sources can be circular.
const CAUSES_MAX: usize = 32;
pub(crate) const STRICT_STOP: &str = "strict_stop";
pub(crate) const REPLAY_DIVERGED: &str = "replay_diverged";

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
    /// Set by [`Error::client_fault`].
    #[serde(deserialize_with = "or_default")]
    pub client_fault: bool,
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
/// type, and converts this type into an `anyhow::Error` or a boxed error. Use [`Self::from_boxed`]
/// to convert those two back.
///
/// `{error}` displays the error's own message. `{error:#}` appends the [causes](Self::causes), and
/// so does the message that Muster stores for a failed task or step.
///
/// In a hosted agent, an error from a method call or a task is sent to the caller with its message.
/// The messages of all other errors, and of panics, are never sent to clients.
#[derive(Clone, Serialize, Deserialize)]
pub struct Error {
    message: String,
    kind: ErrorKind,
    code: Option<String>,
    details: Box<Value>,
    #[serde(default, skip_serializing_if = "<[String]>::is_empty")]
    causes: Box<[String]>,
    /// True if the code was added to an error that had none. Any other error with a code comes from
    /// the server or from another task.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_own_code: bool,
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
            causes: Box::default(),
            has_own_code: false,
            location,
        }
    }

    /// Creates an error that fails a [`Worker`](crate::Worker) task without retrying. A client of
    /// another owner sees the message, but an end user does not.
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

    /// Creates an error that fails the task without retrying, because the task's client has made a
    /// mistake or has not met your terms. If the client has another owner, the failure does not
    /// count in your agent's reputation or success rate.
    ///
    /// In a conversation, this also refuses the turn's message, unless the turn has written text or
    /// a tool call. The framework adapters for Python and TypeScript hide a refused message from the
    /// model in later turns.
    #[must_use]
    #[track_caller]
    pub fn client_fault(message: impl fmt::Display) -> Self {
        Self::fatal(message).with_details(json!({ "client_fault": true }))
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
    ///
    /// The delay extends the task's default deadline, unless the task has finished no step for a week.
    #[must_use]
    #[track_caller]
    pub fn retry_later(after: Duration) -> Self {
        Self {
            kind: ErrorKind::RetryLaterMs(milliseconds(after)),
            ..Self::new("the handler asked to run again later")
        }
    }

    /// Gives the error a code of your own. A replay restores the code, so a handler can branch on
    /// it. If the error fails the task, the code becomes the `type` of the task's error.
    ///
    /// ```
    /// let error = muster_agents::Error::fatal("the card has expired").with_code("card_declined");
    /// assert_eq!(error.code(), Some("card_declined"));
    /// ```
    #[must_use]
    pub fn with_code(self, code: impl Into<String>) -> Self {
        Self {
            has_own_code: self.has_own_code || self.code.is_none(),
            code: Some(code.into()),
            ..self
        }
    }

    /// Adds data that a handler can read with [`Self::details`], also in a replay. The data is
    /// stored in the failed step's record, and is not sent to the task's client.
    #[must_use]
    pub fn with_details(mut self, details: Value) -> Self {
        match (&mut *self.details, details) {
            (Value::Object(fields), Value::Object(more)) => fields.extend(more),
            (current, details) => *current = details,
        }
        self
    }

    /// Returns the messages of the original error's [`source`](std::error::Error::source) chain.
    /// The last message is that of the root cause.
    #[must_use]
    pub fn causes(&self) -> &[String] {
        &self.causes
    }

    /// Returns the server's stable error code, such as `not_found`, or the code that you set with
    /// [`Self::with_code`]. For a failed task, the code is the `type` of the task's error.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        self.code.as_deref()
    }

    /// Returns additional information from the server, such as the name of the invalid `field`, or
    /// the data that you added with [`Self::with_details`].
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

    /// Creates the error for a replay that does not match the task's records at this operation.
    pub(crate) fn diverged(step: Option<&str>, message: String) -> Self {
        let details = step.map_or(json!({}), |step| json!({ "step": step }));
        Self::stop(REPLAY_DIVERGED, message).with_details(details)
    }

    /// Creates an error with which the library stops a task. The task's error includes the details.
    pub(crate) fn stop(code: &str, message: String) -> Self {
        Self::coded(code, message).about_own_task().into_fatal()
    }

    /// Returns the code, unless it comes from the server or from another task.
    pub(crate) fn own_code(&self) -> Option<&str> {
        self.code().filter(|_| self.has_own_code)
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

    /// Returns whether this error is `original`, or wraps `original` as one of its causes.
    pub(crate) fn stems_from(&self, original: &Self) -> bool {
        self == original || self.causes.contains(&original.message)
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

    /// Makes the error fatal if the request itself is wrong, for example because a field is
    /// misspelt. Another try of a handler would send the same request.
    pub(crate) fn fatal_if_invalid(self) -> Self {
        if self.code() == Some("invalid_payload") {
            self.into_fatal()
        } else {
            self
        }
    }

    /// Like [`Self::retry_later`], but keeps this error's code and message.
    pub(crate) fn into_retry_later(self, after_ms: u64) -> Self {
        Self {
            kind: ErrorKind::RetryLaterMs(after_ms),
            ..self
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

        let message = self.full_message();
        let message = &message[..message.floor_char_boundary(ERROR_BYTES_MAX)];
        let traceback = self.location.map(|location| format!("at {location}"));
        let known = self.known_details();
        let mut details = json!({});
        if matches!(self.own_code(), Some(STRICT_STOP | REPLAY_DIVERGED))
            && self.details.is_object()
        {
            details = Value::clone(&self.details);
        }
        details["traceback"] = json!(traceback);
        if let Some(step) = step {
            details["step"] = step.into();
        }
        if (self.code.is_none() || self.has_own_code)
            && let Some(user_message) = known.user_message
        {
            details["user_message"] = user_message.into();
        }
        // The details of a child's error describe the child's client, which is this agent.
        if (self.code.is_none() || self.has_own_code) && known.client_fault {
            details["client_fault"] = true.into();
        }
        if matches!(self.code(), Some("invalid_input" | "invalid_output")) {
            details["field"] = known.field.into();
        }

        json!({ "type": self.code().unwrap_or(kind), "message": message, "details": details })
    }

    /// Like [`Self::to_report`], for the error with which a handler has failed. With `for_client`,
    /// another owner may read the message.
    pub(crate) fn to_failure_report(&self, step: Option<&str>) -> Value {
        let mut report = self.to_report(step);
        if self.is_for_client() {
            report["details"]["for_client"] = true.into();
        }
        report
    }

    /// A handler writes the message of a fatal error for the task's client. The library creates the
    /// same kinds of errors with texts that describe the handler's code, so the location decides.
    fn is_for_client(&self) -> bool {
        let is_deliberate = self.is_fatal() || self.retry_after_ms().is_some();
        let is_passed_on = self.code.is_some() && !self.has_own_code;
        if !is_deliberate || is_passed_on || !self.causes.is_empty() {
            return false;
        }

        let library_folder = file!().trim_end_matches("error.rs");
        let is_from_handler = self
            .location
            .is_some_and(|location| !location.file().starts_with(library_folder));
        let is_own_input = self.code() == Some("invalid_input");
        is_from_handler || is_own_input || self.known_details().client_fault
    }

    /// Marks an error with a code as describing this task, and not a request or another task.
    pub(crate) fn about_own_task(self) -> Self {
        Self {
            has_own_code: true,
            ..self
        }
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

    /// Returns the message followed by its causes. Many errors already quote their source, and such
    /// a cause is not repeated.
    pub(crate) fn full_message(&self) -> String {
        let mut message = self.message.clone();
        for cause in &self.causes {
            if !message.contains(cause.as_str()) {
                message.push_str(": ");
                message.push_str(cause);
            }
        }
        message
    }
}

/// Returns `first` and its sources.
fn source_chain<'a>(
    first: Option<&'a (dyn std::error::Error + 'static)>,
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(first, |&error| error.source()).take(CAUSES_MAX)
}

/// Returns the messages of an error's `source` and of the sources behind it.
fn cause_messages(source: Option<&(dyn std::error::Error + 'static)>) -> Box<[String]> {
    source_chain(source).map(ToString::to_string).collect()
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
        if f.alternate() {
            f.write_str(&self.full_message())
        } else {
            f.write_str(&self.message)
        }
    }
}

// When `main` returns an error, Rust prints its `Debug` form. `Debug` therefore shows the plain
// message with its causes.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full_message())
    }
}

// `Error` cannot implement `std::error::Error`, because this impl would then conflict with the
// standard `From<T> for T`.
impl<E: std::error::Error> From<E> for Error {
    #[track_caller]
    fn from(error: E) -> Self {
        Self {
            causes: cause_messages(error.source()),
            ..Self::new(&error)
        }
    }
}

#[cfg(test)]
mod tests;
