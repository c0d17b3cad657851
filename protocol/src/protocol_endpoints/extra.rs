//! Stores and reads the data that only one protocol understands.
//!
//! Protocol-specific data is stored under the protocol's name, either in a task's `options` or in
//! the `extra` field of a message or part. If no kind of part matches a protocol's event, the event
//! is stored unchanged in a `raw` part.

use super::object::Object;
use crate::base::json::Json;
use crate::streams::part::{PartKind, StreamPart};

/// The name of a protocol, which is the key under which its protocol-specific fields are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolName(pub &'static str);

impl ProtocolName {
    /// Returns this protocol's fields from an `options` or `extra` object.
    #[must_use]
    pub fn fields_in(self, by_protocol: Option<&Json>) -> Object {
        Object::from_json(by_protocol).object(self.0)
    }

    /// Builds the `options` or `extra` object `{"<protocol>": fields}`. Returns `None` if there are
    /// no fields.
    #[must_use]
    pub fn wrap(self, fields: Object) -> Option<Json> {
        fields
            .unless_empty()
            .map(|fields| Json::from_value(&Object::default().with(self.0, &fields)))
    }

    /// Returns `options` with this protocol's fields replaced, or `None` if the fields are
    /// unchanged.
    #[must_use]
    pub fn replace_in(self, options: Option<&Json>, fields: &Object) -> Option<Json> {
        (self.fields_in(options) != *fields)
            .then(|| Json::from_value(&Object::from_json(options).with(self.0, fields)))
    }

    /// Returns this protocol's non-null fields from a part's `extra`.
    pub(super) fn extra_fields(self, part: &StreamPart) -> Object {
        self.fields_in(part.get("extra")).without(&[])
    }

    pub(super) fn with_extra(self, part: StreamPart, fields: Object) -> StreamPart {
        part.with_some("extra", self.wrap(fields))
    }

    /// Stores an event of this protocol in a `raw` part.
    pub(super) fn raw_part(self, event: &Object) -> StreamPart {
        StreamPart::new(PartKind::Raw)
            .with("protocol", self.0)
            .with("event", event)
    }

    /// Returns the stored event, if the part is a `raw` part of this protocol.
    pub(super) fn raw_event(self, part: &StreamPart) -> Option<Object> {
        let is_this_protocol = part.kind == PartKind::Raw && part.string("protocol")? == self.0;
        if !is_this_protocol {
            return None;
        }

        part.get("event")?.parse().ok()
    }
}

/// Removes the reserved fields, however they are spelled. Servers written in Go ignore case, and
/// servers written in Python also accept snake case.
pub(super) fn without_reserved_fields(fields: &Object, reserved: &[&str]) -> Object {
    let normalised = |name: &str| name.to_uppercase().to_lowercase().replace('_', "");
    let reserved: Vec<String> = reserved.iter().copied().map(normalised).collect();
    fields.filter(|name| !reserved.contains(&normalised(name)))
}

#[cfg(test)]
mod tests;
