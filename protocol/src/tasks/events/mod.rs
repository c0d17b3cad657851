//! Events: named data from outside, which is kept for a task and wakes it if it waits for that
//! name.
//!
//! The server numbers a task's events and keeps them. Its worker decides which operation takes
//! which event, and notes that number in the operation's step record. So an event is taken exactly
//! if that record is stored.
//!
//! # Layout
//! * [`event`]: one event, and the requests that bring one; [`inbox`]: whether a task takes it;
//!   [`view`]: what callers see
//! * [`redelivery`]: which events a retry must not receive again
//!
//! The batch that stores an event also wakes the task. When a worker parks a task, it reports the
//! highest event number that it knows for each awaited name, so an event that arrived in the
//! meantime wakes the task immediately.
//!
//! Workers read events by REST, and the push `task.event` is only a notification. A timeout is
//! recorded too, so a replay makes the same choice between an event and a timeout.

pub mod event;
pub mod inbox;
pub mod redelivery;
#[cfg(test)]
mod tests;
pub mod view;
