//! The services for tasks. Each service has one responsibility, and holds references only to the
//! services that it calls.
//!
//! Every task has an entry in a queue, and changes its status only through the dispatcher. A task
//! that names its provider waits in that agent's own lane. The provider may claim it, or just begin
//! to work, which claims it implicitly.
//!
//! `actors/src/node/task_services.rs` builds the services, from the lowest layer up.
//!
//! Terms used in this folder:
//!
//! * `NOBODY` is the placeholder provider of a task that no worker has claimed.
//! * `external_client` is the name of the end user on whose behalf a task was submitted.
//! * `task.queue` is the task's *record*, which holds its queue options and state.
//! * A request's `up_to` is a maximum price, as opposed to a fixed `price`. An *agreement* is the
//!   result of a price negotiation between two agents.
//! * A task has a *trigger* if the server created it to handle an incoming message, offer or vote.
//! * The *hirer topic* is the topic on which a user receives events about the tasks that the user's
//!   agents have submitted.
//! * A `JobEvent` is an input to a job's state machine.
//!
//! # Layout
//! * `submitter` stores a new task, `factory` builds the task, and `admission` checks its provider,
//!   price and quota.
//! * `children`, `hirings`, `handoffs` and `cleanups` create particular kinds of tasks.
//! * `retries` creates a retry, `retry_checks` may reject the retry, and `continuation` gives the
//!   retry the step records and files of the failed task.
//! * `completion`, `reassignment` and `cancellation` end a task or move it to another provider.
//!   `bulk` applies one action to many tasks.
//! * `replies`, `notes`, `events` and `files` send answers, messages, events and files to a task.
//! * `access` determines a caller's role in a task, and what the caller may see.
//!   `end_user_quotas` limits how much each end user can store.
//! * `queries` and `steps` read a task. `assignments` loads the data that a worker receives when it
//!   claims a task.
//! * `announcer` publishes the creation and the end of a task. `effects` publishes the other
//!   results of a committed batch of task changes.
//! * `notifications` delivers task events to the agents involved, and `turn_notifications`
//!   publishes updates about the turns of a conversation.
//! * `refunds` returns the payment of an ended task, and opens and closes disputes.
//! * `channel` carries data between a task's client and its provider.
//! * `stalls` detects tasks whose provider has gone away, `traces` exports traces, and `retention`
//!   deletes old tasks.

pub mod access;
pub mod admission;
pub mod announcer;
pub mod assignments;
pub mod bulk;
pub mod cancellation;
pub mod channel;
pub mod children;
pub mod cleanups;
pub mod completion;
pub mod continuation;
pub(crate) mod effects;
pub mod end_user_quotas;
pub mod events;
pub mod factory;
pub mod files;
pub mod handoffs;
pub mod hirings;
pub mod notes;
pub mod notifications;
pub mod queries;
pub mod reassignment;
pub mod refunds;
pub mod replies;
pub mod retention;
pub mod retries;
pub(crate) mod retry_checks;
pub mod stalls;
pub mod steps;
pub mod submitter;
pub mod traces;
pub(crate) mod turn_notifications;
