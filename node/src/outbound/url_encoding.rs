//! Percent-encodes text for the URLs and forms that the node sends to other services.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Everything but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Encodes a path segment, or a name or value of a query.
pub(crate) fn encode_component(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}
