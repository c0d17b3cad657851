//! The life cycle of every task, as one pure state machine: a state and an event in, a new state
//! and effects out.
//!
//! A *queued* task is claimed by one worker at a time. A *direct* task names its provider and has
//! no queue terms, so its state follows from its status alone. It becomes a queued task when its
//! provider's pool claims it.
//!
//! A *claim* is one worker's hold on a task. Claims are numbered from 1; that number is the
//! *attempt*. A *try* is an attempt that failed or was lost.
//!
//! # Layout
//! * [`state`], [`event`] and [`machine`]: phases, claims, timeouts and retries
//! * [`signals`]: what a task's changes mean for related tasks
//! * [`suspects`]: which of a lost worker's jobs is charged a try
//! * [`job`]: the entry point, which keeps a task's record in step with its state
//! * [`history`]: what the effects add to timelines and to workers' records; [`periods`]: how a
//!   timeline reads

pub mod event;
pub mod history;
pub mod job;
pub mod machine;
pub mod periods;
pub mod signals;
pub mod state;
pub mod suspects;
#[cfg(test)]
mod tests;
