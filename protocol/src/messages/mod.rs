//! Durable messages between agents: their records, delivery with retries, and task handoffs.

pub mod chains;
pub mod handling;
pub mod handoff;
pub mod mailbox;
pub mod message;
