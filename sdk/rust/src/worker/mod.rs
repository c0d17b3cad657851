//! Runs task handlers, streams their output, and resumes tasks after waits and restarts.
//!
//! ```no_run
//! use muster_agents::{Result, Worker, worker::Task};
//!
//! async fn support(task: Task) -> Result {
//!     let notes = task.call("research", task.text()).await?;
//!     if task.approve("Refund 40 EUR?").id("refund").to("owner").await? {
//!         task.step("pay", || async { Ok(40) }).await?;
//!     }
//!     task.write(format!("We found {notes}.")).await
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result {
//!     Worker::from_env()?.task("support", 20, support).run().await
//! }
//! ```

// Each module uses only the modules that are listed above it.
mod replay;

mod attempt;

mod operations;

mod task;

mod agents;

mod runtime;

pub use self::agents::buying::Negotiate;
pub use self::agents::votes::Vote;
pub use self::attempt::stop_reason::StopReason;
pub use self::operations::children::call::Call;
pub use self::operations::children::map::{Map, MapResult};
pub use self::operations::events::{Event, Receive};
pub use self::operations::messages::Messages;
pub use self::operations::question::Question;
pub use self::operations::race::Race;
pub use self::operations::steps::Step;
pub use self::runtime::builder::Worker;
pub use self::runtime::middleware::{Invocation, InvocationKind, Next};
pub use self::runtime::options::HandlerOptions;
pub use self::task::background::{Post, ScheduledBy, Start};
pub use self::task::cleanup::{Cleanup, Defer, Outcome, Undoing};
pub use self::task::handle::{ClientUser, Task};
pub use self::task::logging::log_to_task;
#[doc(hidden)]
pub use self::task::raw::RawClaim;
