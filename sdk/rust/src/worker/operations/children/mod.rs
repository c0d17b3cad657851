//! The operations that run child tasks: single calls, maps and background children.

pub mod background;
pub mod call;
pub mod creation;
pub mod map;
pub mod options;
pub mod relay;
pub mod relayed_parts;
