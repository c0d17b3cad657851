//! What the store, the actors and the rest of a node share: the clock, sockets, TLS and files, and
//! building blocks such as group commit, caches and reply handles.

pub mod background;
pub mod cache;
pub mod environment;
pub mod error;
pub mod failure_log;
pub mod group_commit;
pub mod inline;
pub mod load;
pub mod metrics;
pub mod net;
pub mod private_files;
pub mod reloading;
pub mod reply;
mod spawning;
pub mod system_clock;
pub mod tls;

pub use self::spawning::spawn;
