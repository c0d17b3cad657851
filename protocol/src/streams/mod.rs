//! A task's streamed output.
//!
//! # Layout
//! * [`chunk`]: one chunk and its encoding; [`piece`]: its text; [`part`]: its type, if it is more
//!   than text
//! * [`log`]: gives each chunk its seq; [`summary`]: what that needs of all earlier chunks
//! * [`fold`]: turns chunks into whole parts; [`replaced`]: those that an ended task leaves out
//! * [`generation`]: tells positions from before a restore from those after it
//! * [`lines`]: splits a request that carries many chunks

pub mod chunk;
pub mod fold;
pub mod generation;
pub mod lines;
pub mod log;
pub mod part;
pub mod piece;
pub mod replaced;
pub mod summary;
