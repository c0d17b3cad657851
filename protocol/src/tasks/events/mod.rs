//! Events: named data from outside, which is kept for a task and wakes it if it waits for that name.
//!
//! The server numbers a task's events and keeps them. Its worker decides which operation takes which event, and notes that
//! number in the operation's step record. So an event is taken exactly if that record is stored.
//!
//! # Layout
//! * [`event`]: one event, and the requests that bring one; [`inbox`]: whether a task takes it; [`view`]: what callers see
//! * [`redelivery`]: which events a retry must not receive again

pub mod event;
pub mod inbox;
pub mod redelivery;
#[cfg(test)]
mod tests;
pub mod view;
