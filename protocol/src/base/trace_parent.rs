//! The W3C `traceparent` value for distributed tracing, which a task carries in its metadata.

use std::fmt;

use serde::Deserialize;

use super::idempotency::hash;
use super::ids::TaskId;
use super::json::Json;
use super::text::hex;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    pub trace: [u8; 16],
    pub span: [u8; 8],
    pub flags: u8,
}

/// The part of a task's metadata that is relevant to tracing.
#[derive(Deserialize)]
struct TraceMetadata {
    #[serde(default, deserialize_with = "super::json::given")]
    traceparent: Option<Json>,
}

fn parse_trace_metadata(metadata: &Json) -> Option<TraceMetadata> {
    if !metadata.as_bytes().starts_with(b"{") {
        return None;
    }
    metadata.parse().ok()
}

fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let is_hex = text.len() == 2 * N && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_hex {
        return None;
    }

    let number = u128::from_str_radix(text, 16).ok()?;
    number.to_be_bytes().last_chunk().copied()
}

/// Returns the id of a span of the task. Number 0 is the task's own span, and other numbers are
/// spans within it. The id is derived from the task's id, so every node computes the same id.
#[must_use]
pub fn span_id(task_id: TaskId, number: u64) -> [u8; 8] {
    hash(&[b"span", task_id.as_bytes(), &number.to_be_bytes()])
        .first_chunk()
        .copied()
        .unwrap_or_default()
}

impl TraceParent {
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.trim().split('-');
        let [version] = from_hex(fields.next()?)?;
        let trace = from_hex(fields.next()?).filter(|id| *id != [0; 16])?;
        let span = from_hex(fields.next()?).filter(|id| *id != [0; 8])?;
        let [flags] = from_hex(fields.next()?)?;

        // Version 255 is forbidden. Versions after 0 may have additional fields.
        let is_valid = version != 0xff && (version > 0 || fields.next().is_none());
        is_valid.then_some(Self { trace, span, flags })
    }

    /// Starts a new trace whose root is the task's span.
    #[must_use]
    pub fn rooted_at(task_id: TaskId) -> Self {
        let trace = hash(&[b"trace", task_id.as_bytes()])
            .first_chunk()
            .copied()
            .unwrap_or_default();
        Self {
            trace,
            span: span_id(task_id, 0),
            flags: 0,
        }
    }

    #[must_use]
    pub fn from_metadata(metadata: Option<&Json>) -> Option<Self> {
        Self::parse(
            &parse_trace_metadata(metadata?)?
                .traceparent?
                .parse::<String>()
                .ok()?,
        )
    }

    /// Adds this `traceparent` to the metadata, unless the metadata already has one or is not an
    /// object.
    pub fn add_to(self, metadata: &mut Option<Json>) {
        let metadata = metadata.get_or_insert_with(Json::empty_object);
        if parse_trace_metadata(metadata).is_some_and(|parsed| parsed.traceparent.is_none()) {
            let rest = metadata.as_str()[1..].trim_start();
            let comma = if rest.starts_with('}') { "" } else { "," };
            *metadata = Json::from_trusted_bytes(
                format!("{{\"traceparent\":\"{self}\"{comma}{rest}").into(),
            );
        }
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "00-{}-{}-{:02x}",
            hex(&self.trace),
            hex(&self.span),
            self.flags
        )
    }
}
