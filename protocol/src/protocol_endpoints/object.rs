//! A JSON object that is parsed only one level deep.
//!
//! The values remain JSON text. Data that passes through a protocol endpoint therefore keeps its
//! exact numbers and the order of its nested fields. The order matters because a model reads
//! schemas and tool results as text.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeOwned, Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::{Json, is_nested_deeper_than, write_string};

/// The maximum number of fields in an object, or of items in a list. A parsed field or item uses
/// far more memory than its JSON text, so a limit on the size of the text is not enough.
const ITEMS_MAX: usize = 50_000;

/// Builds an [`Object`]. Fields that are `None` or `null` are omitted, because clients reject them.
macro_rules! object {
    ($($name:literal: $value:expr),* $(,)?) => {
        $crate::protocol_endpoints::object::Object::default()$(.with($name, &$value))*
    };
}
pub(crate) use object;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object(BTreeMap<SmolStr, Json>);

/// A type that a field can be parsed as.
pub trait FieldType: DeserializeOwned {
    /// Describes the type in error messages.
    const NAME: &str;
}

impl FieldType for String {
    const NAME: &str = "a string";
}

impl FieldType for bool {
    const NAME: &str = "true or false";
}

impl FieldType for usize {
    const NAME: &str = "a non-negative integer";
}

impl FieldType for Object {
    const NAME: &str = "an object";
}

impl FieldType for ObjectList {
    const NAME: &str = "a list of at most 50000 objects";
}

pub(super) fn invalid_field_error(field: &str, message: &str) -> Refusal {
    Refusal::invalid(message).for_field(field.to_owned())
}

/// Returns the content of a JSON string, or the JSON text of any other value.
#[must_use]
pub fn as_text(value: &Json) -> String {
    value.parse().unwrap_or_else(|_| value.as_str().to_owned())
}

impl Object {
    /// Parses untrusted bytes.
    pub fn parse_untrusted(bytes: &[u8], depth_max: usize) -> Result<Self, Refusal> {
        let malformed =
            |message: String| Refusal::with_message(ErrorCode::MalformedRequest, message);
        if is_nested_deeper_than(bytes, depth_max) {
            return Err(malformed(format!(
                "the JSON is nested more than {depth_max} levels deep"
            )));
        }

        let json: Json = serde_json::from_slice(bytes)
            .map_err(|error| malformed(format!("not valid JSON: {error}")))?;
        json.parse()
            .map_err(|_| Refusal::invalid("expected a JSON object"))
    }

    /// Parses a JSON object. Returns an empty object for any other value.
    #[must_use]
    pub fn from_json(json: Option<&Json>) -> Self {
        json.and_then(|json| json.parse().ok()).unwrap_or_default()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn unless_empty(self) -> Option<Self> {
        Some(self).filter(|object| !object.is_empty())
    }

    pub fn fields(&self) -> impl Iterator<Item = (&str, &Json)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value))
    }

    /// Returns a field's value. A `null` value counts as absent.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Json> {
        self.0.get(name).filter(|value| value.as_bytes() != b"null")
    }

    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns a copy of a field's value, or `null` if the field is absent.
    #[must_use]
    pub fn json(&self, name: &str) -> Json {
        self.get(name).cloned().unwrap_or_else(Json::null)
    }

    #[must_use]
    pub fn string(&self, name: &str) -> Option<String> {
        self.get(name)?.parse().ok()
    }

    /// Returns a string field, without copying it if possible. Returns `""` if the field is not a
    /// string.
    #[must_use]
    pub fn text(&self, name: &str) -> Cow<'_, str> {
        let json = self.get(name).map_or("", Json::as_str);
        match json
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'))
        {
            Some(plain) if !plain.contains('\\') => plain.into(),
            _ => self.string(name).unwrap_or_default().into(),
        }
    }

    /// Returns the `type` field.
    #[must_use]
    pub fn kind(&self) -> Cow<'_, str> {
        self.text("type")
    }

    /// Returns whether a field is `true`.
    #[must_use]
    pub fn is_true(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|value| value.as_bytes() == b"true")
    }

    #[must_use]
    pub fn object(&self, name: &str) -> Self {
        Self::from_json(self.get(name))
    }

    /// Returns a field's list of objects. The list is empty if the field has any other value.
    #[must_use]
    pub fn objects(&self, name: &str) -> Vec<Self> {
        self.list(name).unwrap_or_default()
    }

    /// Parses a field as a list of objects. An absent field counts as an empty list.
    pub fn list(&self, name: &str) -> Result<Vec<Self>, Refusal> {
        Ok(self
            .optional::<ObjectList>(name)?
            .map(|list| list.0)
            .unwrap_or_default())
    }

    pub fn optional<T: FieldType>(&self, name: &str) -> Result<Option<T>, Refusal> {
        self.get(name)
            .map(Json::parse)
            .transpose()
            .map_err(|_| invalid_field_error(name, &format!("must be {}", T::NAME)))
    }

    pub fn required<T: FieldType>(&self, name: &str) -> Result<T, Refusal> {
        self.optional(name)?
            .ok_or_else(|| invalid_field_error(name, &format!("is missing: expected {}", T::NAME)))
    }

    /// Sets a field, unless the value is `None` or `null`.
    pub fn set(&mut self, name: &str, value: &(impl Serialize + ?Sized)) {
        let value = Json::from_value(value);
        if value.as_bytes() != b"null" {
            self.0.insert(name.into(), value);
        }
    }

    #[must_use]
    pub fn with(mut self, name: &str, value: &(impl Serialize + ?Sized)) -> Self {
        self.set(name, value);
        self
    }

    /// Sets a field that clients require even when its value is `null`.
    #[must_use]
    pub fn with_nullable(mut self, name: &str, value: Option<&Json>) -> Self {
        self.0
            .insert(name.into(), value.cloned().unwrap_or_else(Json::null));
        self
    }

    /// Copies all fields of `later` into this object, and overwrites existing fields.
    pub fn update(&mut self, later: Self) {
        self.0.extend(later.0);
    }

    /// Adds the fields of `other` that this object lacks.
    #[must_use]
    pub fn with_defaults(self, mut other: Self) -> Self {
        other.update(self);
        other
    }

    #[must_use]
    pub fn filter(&self, keep_field: impl Fn(&str) -> bool) -> Self {
        Self(
            self.0
                .iter()
                .filter(|(name, _)| keep_field(name))
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
        )
    }

    /// Returns a copy with only the named fields. Fields that are `null` are omitted.
    #[must_use]
    pub fn only(&self, names: &[&str]) -> Self {
        self.filter(|name| names.contains(&name) && self.has(name))
    }

    /// Returns a copy without the named fields. Fields that are `null` are omitted too.
    #[must_use]
    pub fn without(&self, names: &[&str]) -> Self {
        self.filter(|name| !names.contains(&name) && self.has(name))
    }

    /// Iterates over the fields with `type` first, which makes an event stream easier for people to
    /// read.
    fn fields_with_type_first(&self) -> impl Iterator<Item = (&SmolStr, &Json)> {
        self.0
            .get_key_value("type")
            .into_iter()
            .chain(self.0.iter().filter(|(name, _)| *name != "type"))
    }

    /// Serializes the object. Unlike [`Json::from_value`], this does not parse the values again.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.estimated_bytes());
        out.push(b'{');
        for (index, (name, value)) in self.fields_with_type_first().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            write_string(&mut out, name);
            out.push(b':');
            out.extend_from_slice(value.as_bytes());
        }

        out.push(b'}');
        out
    }

    /// Estimates the length of the object's JSON.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        2 + self
            .fields()
            .map(|(name, value)| name.len() + value.as_bytes().len() + 4)
            .sum::<usize>()
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.fields_with_type_first())
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Object {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::NAME)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry()? {
            if self.0.len() == ITEMS_MAX {
                return Err(A::Error::custom(
                    "too many fields in one JSON object. Send an object with fewer fields",
                ));
            }
            self.0.insert(name, value);
        }
        Ok(self)
    }
}

struct ObjectList(Vec<Object>);

impl<'de> Deserialize<'de> for ObjectList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for ObjectList {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::NAME)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self, A::Error> {
        while let Some(item) = list.next_element()? {
            if self.0.len() == ITEMS_MAX {
                return Err(A::Error::custom(
                    "too many items in one JSON list. Send a shorter list",
                ));
            }
            self.0.push(item);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests;
