//! External events, such as a payment provider's webhook. An event has a name and a body. It is
//! stored for a task, and wakes the task if the task is waiting for that name.
//!
//! The server numbers a task's events. The worker decides which `receive` call of the handler gets
//! which event, and writes the event's number in that call's step record (its stored result). An
//! event counts as received once that step record is stored.
//!
//! A worker can *park* a task, which means that the worker releases the task until an event
//! arrives. The transaction that stores an event also wakes the parked task. An event can arrive
//! while the request to park is still on its way. To detect this race, the request includes the
//! highest event number that the worker has seen for each name. If a newer event exists, the task
//! wakes immediately.
//!
//! Workers read events over REST. The `task.event` message only tells a worker that there is an
//! event to read. If a wait times out, the worker records the timeout, so that a replay of the
//! handler also times out.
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
