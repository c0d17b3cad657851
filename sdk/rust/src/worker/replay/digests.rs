//! Hashes the arguments by which a replay identifies an operation.

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::client::files::file::without_signatures;

/// Returns a short hash of a JSON value. Digests are stored in step records, so the result must
/// never change between releases.
pub(crate) fn digest(mut value: Value) -> String {
    value.sort_all_objects();
    Sha256::digest(without_signatures(value.to_string()))[..12]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
