//! Lets a rewrite change some fields of a stored JSON object. All other fields keep their order and
//! their exact text, which matters for the JSON of users that records embed.

use std::fmt;

use muster_protocol::base::json::Json;
use serde::de::{DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Default)]
pub(super) struct JsonObject(Vec<(String, Json)>);

impl JsonObject {
    /// Returns `None` if the text is not a JSON object.
    pub fn parse(text: &[u8]) -> Option<Self> {
        serde_json::from_slice(text).ok()
    }

    /// Returns `None` if the field is missing or has another type.
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        let (_, value) = self.0.iter().find(|(key, _)| key == name)?;
        value.parse().ok()
    }

    /// Replaces a field, or adds it at the end.
    pub fn set(&mut self, name: &str, value: &impl Serialize) {
        let value = Json::from_value(value);
        match self.0.iter_mut().find(|(key, _)| key == name) {
            Some((_, stored)) => *stored = value,
            None => self.0.push((name.to_owned(), value)),
        }
    }

    pub fn to_json(&self) -> Json {
        Json::from_value(self)
    }
}

impl Serialize for JsonObject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

impl<'de> Deserialize<'de> for JsonObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for JsonObject {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}
