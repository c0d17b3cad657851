//! Where a stream's chunks are stored, and how they are read as one log.
//!
//! Each chunk up to `streams.last_seq` is in a compressed [segment](segments) or in a [row](rows)
//! of its own. The chunks after that seq are the stream's *tail*. They are in a journal, which many
//! streams share: [`journals`] on PostgreSQL, and `sqlite::journal` in the embedded store. To
//! *compact* a tail is to move it into segments and rows.
//!
//! Each of these has a checksum, except the rows and tails of older releases. A chunk that is
//! damaged or missing is read as `Chunk::lost`, so no transaction fails for it.
//!
//! # Writing
//! Chunks that arrive at a model's pace wait until 3 ms after the last such commit, so that more of
//! them share a commit. A first chunk or a burst does not wait. An embedded commit includes 256 KiB
//! of large appends, and other writes overtake the rest.
//!
//! On PostgreSQL, a stream's first appends lock its row. So does any append that starts a task or
//! saves step records or a checkpoint. The second append attaches the stream to the node's journal,
//! and from then on one `INSERT` commits all attached streams. The node keeps the tails in memory.
//! Every ten seconds it opens a new journal, and compacts and deletes the old one. It also compacts
//! a stream before ending it or handing it over.
//!
//! Citus distributes journals by their id and segments by their task, so no statement may join them
//! with another table.

pub mod codec;
pub mod journals;
pub mod pending;
pub mod reading;
pub mod rows;
pub mod segments;

/// PostgreSQL's format since streams are packed, and move to their producers.
pub const FORMAT: usize = 38;
