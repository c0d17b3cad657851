//! Agents with state, and the host that runs them. The crate's root exports what is public here.
//!
//! # Layout
//! * `host`, `class`, `session`, `link`, `frame`, `limits`: the process, and its connection to
//!   Muster
//! * `instance`, `event`, `outlet`: one start of an instance
//! * the others: what an agent's code implements and calls

pub mod agent;
pub mod call;
pub mod class;
pub mod connection;
pub mod context;
mod event;
mod frame;
pub mod host;
pub mod http;
mod instance;
mod limits;
mod link;
pub mod message;
pub mod outlet;
pub mod remote;
pub mod retry;
mod session;
#[cfg(feature = "sql")]
mod sql;
pub mod state;
pub mod task;
pub mod timer;
