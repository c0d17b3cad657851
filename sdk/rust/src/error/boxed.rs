//! Converts the library's error to and from `anyhow::Error` and boxed errors.
//!
//! Neither of those types implements [`std::error::Error`], so the general conversion for `?` does
//! not cover them. Rust also forbids a second conversion for `?`, because the types could implement
//! the trait in a later release. The way back is therefore a function, [`Error::from_boxed`].

use std::error::Error as StdError;
use std::fmt;

use super::{Error, cause_messages, source_chain};

/// An error whose type has been erased: an `anyhow::Error` or a `Box<dyn Error>`. See
/// [`Error::from_boxed`].
pub trait BoxedError {
    /// Returns the error inside the box.
    fn as_error(&self) -> &(dyn StdError + 'static);

    /// Returns the Muster error from which this error was made, if any.
    fn muster_error(&self) -> Option<&Error> {
        carried_error(self.as_error())
    }
}

impl BoxedError for anyhow::Error {
    fn as_error(&self) -> &(dyn StdError + 'static) {
        &**self
    }

    fn muster_error(&self) -> Option<&Error> {
        self.downcast_ref::<Error>()
            .or_else(|| carried_error(self.as_error()))
    }
}

impl BoxedError for Box<dyn StdError> {
    fn as_error(&self) -> &(dyn StdError + 'static) {
        &**self
    }
}

impl BoxedError for Box<dyn StdError + Send> {
    fn as_error(&self) -> &(dyn StdError + 'static) {
        &**self
    }
}

impl BoxedError for Box<dyn StdError + Send + Sync> {
    fn as_error(&self) -> &(dyn StdError + 'static) {
        &**self
    }
}

impl Error {
    /// Converts an `anyhow::Error` or a boxed error, and keeps its chain of causes.
    ///
    /// If the error was made from a Muster error, the result has that error's code, and is fatal if
    /// that error was. To convert the error of a whole handler or step, use [`adapt_errors`].
    #[must_use]
    pub fn from_boxed(error: impl BoxedError) -> Self {
        let outermost = error.as_error();
        let original = match error.muster_error() {
            Some(original) => original.clone(),
            // `map_err` calls this function from the standard library, so the caller's location
            // would not lead to the user's code.
            None => Self {
                location: None,
                ..Self::new("")
            },
        };

        Self {
            message: outermost.to_string(),
            causes: cause_messages(outermost.source()),
            ..original
        }
    }
}

/// Lets a handler or a step return `anyhow::Result` or a boxed error. Inside such a function, `?`
/// works with every kind of error. See [`Error::from_boxed`].
///
/// ```no_run
/// use anyhow::Context;
/// use muster_agents::{Worker, adapt_errors, worker::Task};
///
/// async fn price(text: &str) -> anyhow::Result<u32> {
///     let count: u32 = text.parse().context("cannot read the count")?;
///     Ok(count * 3)
/// }
///
/// async fn quote(task: Task) -> anyhow::Result<u32> {
///     Ok(task.step("price", || adapt_errors(price(task.text()))).await?)
/// }
///
/// #[tokio::main]
/// async fn main() -> anyhow::Result<()> {
///     let worker = Worker::from_env()?.task("quote", 10, |task| adapt_errors(quote(task)));
///     Ok(worker.run().await?)
/// }
/// ```
pub async fn adapt_errors<T, E: BoxedError>(
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, Error> {
    work.await.map_err(Error::from_boxed)
}

fn carried_error<'a>(outermost: &'a (dyn StdError + 'static)) -> Option<&'a Error> {
    source_chain(Some(outermost))
        .find_map(|error| error.downcast_ref::<Carrier>())
        .map(|carrier| &carrier.error)
}

/// One link in a chain of causes, of which only the messages remain.
#[derive(Debug)]
struct Cause {
    message: String,
    source: Option<Box<Cause>>,
}

impl Cause {
    fn chain(messages: &[String]) -> Option<Box<Self>> {
        let (message, later_messages) = messages.split_first()?;
        Some(Box::new(Self {
            message: message.clone(),
            source: Self::chain(later_messages),
        }))
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl StdError for Cause {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.source.as_deref()?)
    }
}

/// Holds a Muster error inside a box, which needs a type that implements [`std::error::Error`].
struct Carrier {
    error: Error,
    source: Option<Box<Cause>>,
}

impl Carrier {
    fn new(error: Error) -> Self {
        Self {
            source: Cause::chain(&error.causes),
            error,
        }
    }
}

impl fmt::Display for Carrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error, f)
    }
}

impl fmt::Debug for Carrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.error, f)
    }
}

impl StdError for Carrier {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.source.as_deref()?)
    }
}

impl From<Error> for Box<dyn StdError + Send + Sync> {
    fn from(error: Error) -> Self {
        Box::new(Carrier::new(error))
    }
}

impl From<Error> for Box<dyn StdError> {
    fn from(error: Error) -> Self {
        Box::new(Carrier::new(error))
    }
}

// Both forms let the user call `downcast_ref::<muster_agents::Error>()`.
impl From<Error> for anyhow::Error {
    fn from(error: Error) -> Self {
        match Cause::chain(&error.causes) {
            Some(cause) => Self::new(*cause).context(error),
            None => Self::msg(error),
        }
    }
}
