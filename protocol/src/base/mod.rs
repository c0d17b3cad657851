//! Building blocks for the rest of the crate: ids, time, amounts, JSON, request validation, error
//! codes and idempotency. This module depends on no other module of the crate.

pub mod amount;
pub mod backoff;
pub mod charset;
pub mod database_history;
pub mod delivery_cursor;
pub mod duration;
pub mod error_code;
pub mod error_truncation;
pub mod idempotency;
pub mod ids;
pub mod json;
pub mod json_display;
pub mod lenient_integers;
pub mod library_version;
pub mod node_key;
pub mod raw_bytes;
pub mod referenced_records;
pub mod schema;
pub mod schema_input;
pub mod spelling;
pub mod text;
pub mod text_forms;
pub mod time;
pub mod time_zone;
pub mod trace_parent;
pub mod unknown_fields;
