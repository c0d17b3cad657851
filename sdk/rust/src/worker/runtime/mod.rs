//! The worker itself. It registers handlers (`builder`, `registration`), receives tasks (`serving`,
//! `consumer`), and supervises each attempt until it ends (`supervisor`).

pub mod builder;
pub mod consumer;
pub mod environment;
pub mod middleware;
pub mod options;
pub mod probe;
pub mod process;
pub mod registration;
pub mod serving;
pub mod slots;
pub mod stop_reports;
pub mod supervisor;
pub mod unregistering;
