//! Step records, and the decisions of a replay. Nothing in this folder does I/O.
//!
//! After a crash or a long wait, a handler runs again from its beginning, which is called a replay.
//! Each operation, such as a step or a question, then gets its result from the record that an
//! earlier attempt stored. Start with `engine`. `docs/protocol/replay-contract.md` specifies the records.

pub mod call_records;
pub mod digests;
pub mod engine;
pub mod failures;
pub mod logs;
pub mod matching;
pub mod old_records;
pub mod outbox;
pub mod race_clocks;
pub mod recorded_path;
pub mod records;
pub mod scope;
pub mod stops;
pub mod testimony;
pub mod text_digest;
