//! Checks the size of a JSON document that a client sends.

use super::Limit;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;

/// Checks the size of a JSON document.
pub fn check_document(document: &Json, field: &'static str, limit: Limit) -> Result<(), Refusal> {
    let bytes = document.as_bytes().len();
    if bytes <= limit.value {
        return Ok(());
    }
    Err(Refusal::field(
        ErrorCode::InvalidPayload,
        field,
        format!("is too large, with {bytes} bytes of JSON"),
    )
    .with_limit(&limit))
}
