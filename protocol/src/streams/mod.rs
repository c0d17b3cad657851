//! A task's streamed output: the [`log`] that gives each chunk its seq, and the text a chunk carries ([`piece`]).
//! [`lines`] splits a request that carries many.

pub mod lines;
pub mod log;
pub mod piece;
