//! What the store, the cluster and the front end all need from the operating system: clock,
//! sockets, TLS and files.

pub mod error;
pub mod load;
pub mod net;
pub mod private_files;
pub mod reloading;
pub mod system_clock;
pub mod tls;
