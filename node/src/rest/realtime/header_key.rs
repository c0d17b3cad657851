//! Lets the header `Idempotency-Key` stand in for the field `idempotencyKey` of a realtime request.

use http::HeaderMap;
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::text::hex;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::check_key;

use crate::rest::common::request_key::KEY_HEADERS;

/// Returns a key that is the same only for a retry of this request, or `None` without the header.
///
/// All senders on a channel share its keys, and a repeated key discards a message without an error.
/// The key therefore includes the sender and the body, so that no different message is discarded.
pub(super) fn key_from_header(
    headers: &HeaderMap,
    sender: &str,
    body: &[u8],
) -> Result<Option<String>, Problem> {
    let value = KEY_HEADERS
        .iter()
        .flat_map(|name| headers.get_all(*name))
        .find(|value| !value.is_empty());
    let Some(value) = value else {
        return Ok(None);
    };

    check_key(&String::from_utf8_lossy(value.as_bytes()))?;
    let key = hash(&[value.as_bytes(), sender.as_bytes(), body]);
    Ok(Some(hex(&key)))
}
