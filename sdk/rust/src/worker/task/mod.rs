//! The `Task` that a handler receives. `handle` defines it, and the other modules add methods.

pub mod background;
pub mod blocking;
pub mod cleanup;
pub mod files;
pub mod handle;
pub mod logging;
pub mod raw;
pub mod request_step;
