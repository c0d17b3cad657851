//! External events, such as a payment provider's webhook. An event has a name and a body. It is
//! stored for a task, and wakes the task if the task is waiting for that name.
//!
//! The server numbers a task's events. The worker decides which `receive` call of the handler gets
//! which event, and writes the event's number in that call's step record. An event counts as
//! received once that step record is stored.
//!
//! A worker can park a task until an event arrives. The transaction that stores an event also wakes
//! the parked task. But the event can arrive just before the worker's request to park does. To
//! detect this race, the worker sends the highest event number that it has seen for each name. If
//! the server has a newer event, the task wakes immediately.
//!
//! Workers read events over REST. The `task.event` message only tells a worker that there is an
//! event to read. If a wait times out, the worker records the timeout, so that the same wait also
//! times out when the handler runs again.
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
