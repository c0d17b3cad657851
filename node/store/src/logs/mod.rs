//! Stores the chunks of streams, and reads them back as one log. A chunk is identified by its
//! sequence number (`seq`).
//!
//! Each chunk up to `streams.last_seq` is stored either in a [segment](segments), which is a
//! compressed range of chunks, or in its own [row](rows). The later chunks are the stream's *tail*.
//! They are in a journal. The journal is implemented in [`journals`] for PostgreSQL, and in
//! `sqlite::journal` for SQLite. Compaction moves a tail into segments and rows.
//!
//! All of these have checksums, except for rows and tails that older releases wrote. A damaged or
//! missing chunk is read as `Chunk::lost`, so it never makes a transaction fail.
//!
//! # Writing
//! Chunks that trickle in, as a model's tokens do, wait until 3 ms after the previous commit of
//! such chunks, so that more of them share a commit. A stream's first chunk and bursts of chunks do
//! not wait. On SQLite, one commit includes up to 128 KiB of large appends, and other writes may
//! overtake the remaining large appends.
//!
//! On PostgreSQL, a stream's first few appends lock the stream's row. Normally the second append
//! *attaches* the stream to the node's journal, which means that later chunks go to the journal.
//! One `INSERT` then commits the new chunks of all attached streams. A later append still locks the
//! stream's row if it starts a task, or saves step records or a checkpoint.
//!
//! The node also caches the tails in memory. Every ten seconds, it opens a new journal, and
//! compacts and deletes the old one. It also compacts a stream before the stream ends or moves to
//! another node.
//!
//! Citus, PostgreSQL's sharding extension, shards journals by their id and segments by their task.
//! Because of this, a statement must never join journals or segments with another table.

pub mod codec;
pub mod journals;
pub mod pending_segments;
pub mod reading;
pub mod rows;
pub mod segments;
