//! Errors, and panics turned into errors.

use std::any::Any;
use std::fmt;
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;

/// What others are told in place of a text that is not meant for them.
pub(crate) const FAILED: &str = "The agent's code failed";

/// Why something failed. `?` converts any [`std::error::Error`] into it.
///
/// The text of an error that a call or a task returns reaches the caller. All other texts, and those of panics, stay in the host.
#[derive(Clone, PartialEq, Eq)]
pub struct Error {
    message: String,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Other,
    Retryable,
    Panic,
}

/// The result of hooks and of most functions here.
pub type Result<T = (), E = Error> = std::result::Result<T, E>;

impl Error {
    /// An error with this text.
    #[must_use]
    pub fn new(message: impl fmt::Display) -> Self {
        Self { message: message.to_string(), kind: Kind::Other }
    }

    /// There is no method of this name.
    #[must_use]
    pub fn no_such_method(method: &str) -> Self {
        Self::new(format_args!("Method {method} does not exist"))
    }

    /// The method exists, but not for clients.
    #[must_use]
    pub fn not_callable(method: &str) -> Self {
        Self::new(format_args!("Method {method} is not callable"))
    }

    /// Whether trying again may help: the other agent had no host or was restarted, or the link was lost or busy.
    /// A call that failed this way may have run.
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
        Self { kind: Kind::Retryable, ..Self::new(message) }
    }

    fn from_panic(panic: &(dyn Any + Send)) -> Self {
        let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref().map(String::as_str));
        Self { message: format!("panicked: {}", text.unwrap_or("no message")), kind: Kind::Panic }
    }

    /// The text for the caller of a method or the client of a task.
    pub(crate) fn public_text(&self) -> &str {
        if self.is_panic() { FAILED } else { &self.message }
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
