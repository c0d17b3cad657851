//! A JSON object that is parsed one level deep. What passes through a door thus keeps its digits
//! and the order of its fields, which a model sees in schemas and results.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeOwned, Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::{Json, deeper_than, write_string};

/// Fields of an object, and items of a list. Each takes far more memory than its JSON.
const ITEMS_MAX: usize = 50_000;

/// Builds an [`Object`] without the fields that are `None` or `null`, which clients refuse.
macro_rules! object {
    ($($name:literal: $value:expr),* $(,)?) => {
        $crate::doors::object::Object::default()$(.with($name, &$value))*
    };
}
pub(crate) use object;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object(BTreeMap<SmolStr, Json>);

/// A type that a field may be required to have.
pub trait FieldType: DeserializeOwned {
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

impl FieldType for Objects {
    const NAME: &str = "a list of at most 50000 objects";
}

pub(super) fn invalid(field: &str, message: &str) -> Refusal {
    Refusal::invalid(message).named(field.to_owned())
}

/// A string as it is, and other JSON as its text.
#[must_use]
pub fn as_text(value: &Json) -> String {
    value.parse().unwrap_or_else(|_| value.as_str().to_owned())
}

impl Object {
    /// Reads untrusted bytes.
    pub fn read(bytes: &[u8], depth_max: usize) -> Result<Self, Refusal> {
        let malformed = |message: String| Refusal::saying(ErrorCode::MalformedRequest, message);
        if deeper_than(bytes, depth_max) {
            return Err(malformed(format!(
                "the JSON is nested more than {depth_max} levels deep"
            )));
        }
        let json: Json = serde_json::from_slice(bytes)
            .map_err(|error| malformed(format!("not valid JSON: {error}")))?;
        json.parse()
            .map_err(|_| Refusal::invalid("expected a JSON object"))
    }

    /// Empty for anything but an object.
    #[must_use]
    pub fn of(json: Option<&Json>) -> Self {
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

    /// `None` also for `null`.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Json> {
        self.0.get(name).filter(|value| value.as_bytes() != b"null")
    }

    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// `null` if it is absent.
    #[must_use]
    pub fn json(&self, name: &str) -> Json {
        self.get(name).cloned().unwrap_or_else(Json::null)
    }

    #[must_use]
    pub fn string(&self, name: &str) -> Option<String> {
        self.get(name)?.parse().ok()
    }

    /// Empty for anything but a string.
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

    /// The object's `type`.
    #[must_use]
    pub fn kind(&self) -> Cow<'_, str> {
        self.text("type")
    }

    /// Whether a field is `true`.
    #[must_use]
    pub fn is(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|value| value.as_bytes() == b"true")
    }

    #[must_use]
    pub fn object(&self, name: &str) -> Self {
        Self::of(self.get(name))
    }

    /// Empty for anything but a list of objects.
    #[must_use]
    pub fn objects(&self, name: &str) -> Vec<Self> {
        self.list(name).unwrap_or_default()
    }

    /// A list of objects, which may be absent.
    pub fn list(&self, name: &str) -> Result<Vec<Self>, Refusal> {
        Ok(self
            .optional::<Objects>(name)?
            .map(|list| list.0)
            .unwrap_or_default())
    }

    pub fn optional<T: FieldType>(&self, name: &str) -> Result<Option<T>, Refusal> {
        self.get(name)
            .map(Json::parse)
            .transpose()
            .map_err(|_| invalid(name, &format!("must be {}", T::NAME)))
    }

    pub fn required<T: FieldType>(&self, name: &str) -> Result<T, Refusal> {
        self.optional(name)?
            .ok_or_else(|| invalid(name, &format!("is missing: expected {}", T::NAME)))
    }

    /// Sets a field, unless the value is `None` or `null`.
    pub fn set(&mut self, name: &str, value: &(impl Serialize + ?Sized)) {
        let value = Json::of(value);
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

    /// Takes all fields of `later`.
    pub fn update(&mut self, later: Self) {
        self.0.extend(later.0);
    }

    /// Adds the fields of `other` that this object lacks.
    #[must_use]
    pub fn or(self, mut other: Self) -> Self {
        other.update(self);
        other
    }

    #[must_use]
    pub fn filter(&self, stays: impl Fn(&str) -> bool) -> Self {
        Self(
            self.0
                .iter()
                .filter(|(name, _)| stays(name))
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
        )
    }

    /// The named fields that are not `null`.
    #[must_use]
    pub fn only(&self, names: &[&str]) -> Self {
        self.filter(|name| names.contains(&name) && self.has(name))
    }

    /// The fields that are neither named nor `null`.
    #[must_use]
    pub fn without(&self, names: &[&str]) -> Self {
        self.filter(|name| !names.contains(&name) && self.has(name))
    }

    /// The `type` comes first, for people who read a stream.
    fn in_order(&self) -> impl Iterator<Item = (&SmolStr, &Json)> {
        self.0
            .get_key_value("type")
            .into_iter()
            .chain(self.0.iter().filter(|(name, _)| *name != "type"))
    }

    /// The object's JSON. Unlike [`Json::of`], this does not parse the values again.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.bytes());
        out.push(b'{');
        for (place, (name, value)) in self.in_order().enumerate() {
            out.extend((place > 0).then_some(b','));
            write_string(&mut out, name);
            out.push(b':');
            out.extend_from_slice(value.as_bytes());
        }
        out.push(b'}');
        out
    }

    /// About the length of the object's JSON.
    #[must_use]
    pub fn bytes(&self) -> usize {
        2 + self
            .fields()
            .map(|(name, value)| name.len() + value.as_bytes().len() + 4)
            .sum::<usize>()
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.in_order())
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

struct Objects(Vec<Object>);

impl<'de> Deserialize<'de> for Objects {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Objects {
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
