//! The stream of a task, which is the sequence of chunks in which a worker writes its output.
//!
//! A `step` part marks the end of a step, a `wait` part contains the task's questions for its
//! client, and an `answer` part contains one answer.
//!
//! # Layout
//! * [`chunk`] defines a chunk and its encoding.
//! * [`piece`] handles a chunk's text, which may end in the middle of a character.
//! * [`part`] defines typed output, such as reasoning and tool calls.
//! * [`log`] assigns sequence numbers, and caches the newest chunks.
//! * [`replica`] is one node's copy of a stream.
//! * [`witness`] proves that a failover of the database has lost chunks.
//! * [`summary`] has the facts about earlier chunks that are needed to append the next one.
//! * [`fold`] combines chunks into complete parts.
//! * [`final_text`] extracts the answer that outlives the stream.
//! * [`replaced`] removes the parts that later parts have replaced.
//! * [`generation`] detects a reader whose position dates from before a database restore.
//! * [`lines`] splits a request body that has one chunk on each line.

pub mod chunk;
pub mod final_text;
pub mod fold;
pub mod generation;
pub mod lines;
pub mod log;
pub mod part;
pub mod piece;
pub mod replaced;
pub mod replica;
pub mod summary;
pub mod witness;
