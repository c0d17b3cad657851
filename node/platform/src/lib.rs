//! Access to the operating system that the store, cluster and server crates share: the clock,
//! sockets, TLS and files.

pub mod error;
pub mod load;
pub mod net;
pub mod private_files;
pub mod reloading;
pub mod system_clock;
pub mod tls;
