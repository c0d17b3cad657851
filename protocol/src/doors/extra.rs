//! What only one protocol knows: `options.<protocol>`, `extra.<protocol>` and `raw` parts.

use super::object::Object;
use crate::base::json::Json;
use crate::streams::part::{Part, PartKind};

/// A protocol, by the name under which its own fields are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protocol(pub &'static str);

impl Protocol {
    /// This protocol's fields in `options` or `extra`.
    #[must_use]
    pub fn fields_in(self, by_protocol: Option<&Json>) -> Object {
        Object::of(by_protocol).object(self.0)
    }

    /// The `options` or `extra` with these fields, if there are any.
    #[must_use]
    pub fn wrap(self, fields: Object) -> Option<Json> {
        fields
            .unless_empty()
            .map(|fields| Json::of(&Object::default().with(self.0, &fields)))
    }

    /// A turn's options with new fields for this protocol. `None` if that changes nothing.
    #[must_use]
    pub fn replace_in(self, options: Option<&Json>, fields: &Object) -> Option<Json> {
        (self.fields_in(options) != *fields)
            .then(|| Json::of(&Object::of(options).with(self.0, fields)))
    }

    pub(super) fn extra(self, part: &Part) -> Object {
        self.fields_in(part.get("extra")).without(&[])
    }

    pub(super) fn with_extra(self, part: Part, fields: Object) -> Part {
        part.with_some("extra", self.wrap(fields))
    }

    pub(super) fn raw(self, event: &Object) -> Part {
        Part::new(PartKind::Raw)
            .with("protocol", self.0)
            .with("event", event)
    }

    /// The event of a `raw` part of this protocol.
    pub(super) fn event(self, part: &Part) -> Option<Object> {
        let is_ours = part.kind == PartKind::Raw && part.string("protocol")? == self.0;
        part.get("event").filter(|_| is_ours)?.parse().ok()
    }
}

/// Leaves out the reserved fields in any spelling. Servers in Go ignore case, and servers in Python
/// also take snake case.
pub(super) fn except(fields: &Object, reserved: &[&str]) -> Object {
    let normalised = |name: &str| name.to_uppercase().to_lowercase().replace('_', "");
    let reserved: Vec<String> = reserved.iter().copied().map(normalised).collect();
    fields.filter(|name| !reserved.contains(&normalised(name)))
}

#[cfg(test)]
mod tests;
