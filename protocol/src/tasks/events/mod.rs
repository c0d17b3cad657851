//! External events, such as a payment provider's webhook. An event has a name and a body. It is
//! stored for a task, and wakes the task if the task is waiting for that name.
//!
//! The server numbers a task's events. The worker decides which operation of the handler receives
//! which event, and writes the event's number in that operation's step record. An event therefore
//! counts as received exactly when that record is stored.
//!
//! The transaction that stores an event also wakes the task. When a worker parks a task (releases
//! it in order to wait), it reports the highest event number that it knows for each awaited name.
//! An event that arrived in the meantime then wakes the task immediately.
//!
//! Workers read events over REST, and the `task.event` message only tells them to do so. A timeout
//! is recorded too, so a replay makes the same choice between an event and a timeout.
//!
//! # Layout
//! * [`event`] defines an event, and the requests that send one.
//! * [`inbox`] decides whether a task accepts an event.
//! * [`redelivery`] decides which events a retry must not receive again.
//! * [`view`] defines the API's responses.

pub mod event;
pub mod inbox;
pub mod redelivery;
#[cfg(test)]
mod tests;
pub mod view;
