//! Helpers for reading JSON into a struct even if a field has an unexpected value. A struct that is
//! read this way is called a *record*.
//!
//! Servers of other versions omit fields or send null, and users may put any JSON into inputs and
//! stream parts. A record therefore marks each optional field with [`or_default`] or one of its
//! variants, so that one unexpected value does not make the whole record unreadable.
//!
//! Such records must be deserialized from a [`Value`], never from text, because a text parser
//! cannot continue after a field has failed.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Returns the string, or an empty string for any other value.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of an array, or no items for any other value.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a string unchanged, and any other value as JSON text.
pub fn as_text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Moves a field out of an object, so that a large document is passed on without being copied. A
/// missing field is null.
pub fn take_field(object: &mut Value, name: &str) -> Value {
    object.get_mut(name).map(Value::take).unwrap_or_default()
}

/// Reads a record in which every field is optional. The record may borrow strings from `value`.
pub fn view<'a, T: Deserialize<'a> + Default>(value: &'a Value) -> T {
    if !value.is_object() {
        return T::default();
    }
    T::deserialize(value).unwrap_or_default()
}

/// Like [`view`], but moves the strings out of `value`.
pub fn into_record<T: DeserializeOwned + Default>(value: Value) -> T {
    if !value.is_object() {
        return T::default();
    }
    T::deserialize(value).unwrap_or_default()
}

/// Deserializes a field, and uses the default if the field is null or has another type.
pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// Like [`or_default`], for a nested record. Anything other than an object gives the default.
/// Without this check, serde would also fill the struct from the items of an array.
pub fn object_or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    let record = deserializer.deserialize_map(ObjectVisitor(PhantomData));
    Ok(record.unwrap_or_default())
}

/// Like [`object_or_default`], for a list of records. An unexpected item does not affect the other
/// items.
pub fn objects_or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    let objects: Vec<Value> = or_default(deserializer)?;
    Ok(objects.into_iter().map(into_record).collect())
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<T, A::Error> {
        T::deserialize(MapAccessDeserializer::new(fields))
    }
}

/// Replaces text in all strings and field names. Parsing the value's JSON text again could change
/// the last digit of a number, and with it the value's digest.
pub(crate) fn replace_text(value: &Value, from: &str, to: &str) -> Value {
    match value {
        Value::String(text) => text.replace(from, to).into(),
        Value::Array(items) => items
            .iter()
            .map(|item| replace_text(item, from, to))
            .collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, item)| (name.replace(from, to), replace_text(item, from, to)))
            .collect(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Order {
        #[serde(deserialize_with = "or_default")]
        count: u64,
        #[serde(deserialize_with = "or_default")]
        note: Option<String>,
        #[serde(deserialize_with = "object_or_default")]
        buyer: Buyer,
        #[serde(deserialize_with = "objects_or_default")]
        others: Vec<Buyer>,
    }

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Buyer {
        #[serde(deserialize_with = "or_default")]
        name: String,
    }

    #[test]
    fn an_unexpected_field_does_not_affect_the_others() {
        let order = json!({ "count": 2, "note": { "a": [1] }, "buyer": ["Ada"], "others": [7, { "name": "Bo" }], "new": 1 });
        let expected = Order {
            count: 2,
            others: vec![Buyer::default(), Buyer { name: "Bo".into() }],
            ..Order::default()
        };
        assert_eq!(view::<Order>(&order), expected);
        assert_eq!(into_record::<Order>(order), expected);
    }

    #[test]
    fn null_and_values_that_are_not_objects_give_the_defaults() {
        let nulls = json!({ "count": null, "note": null, "buyer": null, "others": null });
        for value in [nulls, json!([2, "note"]), json!("text"), Value::Null] {
            assert_eq!(view::<Order>(&value), Order::default());
        }
    }
}
