//! One attempt at a task: the server's assignment, and the state that the handler shares with the
//! rest of the worker. Start with `handle`.

pub mod assignment;
pub mod children;
pub mod event_queues;
pub mod handle;
pub mod interruptions;
pub mod outcomes;
pub mod readable_records;
pub mod signing;
pub mod stalls;
pub mod state;
pub mod step_timeouts;
pub mod stop_reason;
pub mod unstopped_steps;
pub mod warnings;
