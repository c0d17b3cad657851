//! A node's services on a real store, without front ends.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test ends by panicking"
)]

mod chats;
mod clock;
mod departures;
mod endings;
mod fixtures;
mod guarantees;
mod limits;
mod queues;
mod retries;
mod streams_of_several_nodes;
mod test_node;
mod timing;
mod waiting;
