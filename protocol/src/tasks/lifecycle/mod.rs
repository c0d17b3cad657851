//! The life cycle of every task, as a pure state machine. It takes a state and an event, and
//! returns the new state and a list of effects to store and publish.
//!
//! A task is claimed by one worker at a time.
//!
//! Each claim starts a new attempt, and attempts are numbered from 1. An attempt that fails or is
//! lost uses up one of the job's tries.
//!
//! A task has a *named provider* if it is addressed to one agent. That agent does not have to ask for
//! a claim, because its first call about the task gives it one.
//!
//! # Layout
//! * [`job`] is the entry point. It keeps a task's record consistent with its state.
//! * [`state`], [`event`] and [`machine`] define the state machine.
//! * [`signals`] derives the notifications for related tasks from a task's changes.
//! * [`processes`] tracks the worker processes that have run a task.
//! * [`era`] describes what a task knows about a database failover.
//! * `stream_doubt` decides whether readers may resume a task's stream after a failover.
//! * [`suspects`] decides which of a lost worker's jobs uses up a try.
//! * [`blame`] decides whether a task's provider answers for its failure.
//! * [`history`] derives timeline entries and workers' statistics from the effects.
//! * [`periods`] summarises a timeline as periods of queueing, running and waiting.

pub mod blame;
pub mod era;
pub mod event;
#[cfg(test)]
mod failover_tests;
pub mod history;
#[cfg(test)]
mod hold_tests;
pub mod job;
pub mod machine;
#[cfg(test)]
mod named_provider_tests;
pub mod periods;
pub mod processes;
pub mod signals;
pub mod state;
mod stream_doubt;
pub mod suspects;
#[cfg(test)]
mod tests;
