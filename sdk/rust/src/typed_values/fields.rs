//! Compares the fields of a valid input with those of its type, which serde passes only to a
//! deserializer.
//!
//! A field is *misspelt* if it differs from an absent optional field only in case or separators,
//! such as `unitPrice` for `unit_price`. The handler would silently get that field's default.

use std::cell::RefCell;
use std::collections::BTreeMap;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Map, Value};

use super::invalid_value;

/// How the fields of a valid input differ from those of its type.
#[derive(Default)]
pub struct FieldMismatch {
    /// Maps the path of each misspelt field, such as `items[].unitPrice`, to the path that was
    /// meant.
    pub misspelt: BTreeMap<String, String>,
    /// Whether the message has further `data` parts after the one that contains the input.
    pub has_more_data_parts: bool,
}

impl FieldMismatch {
    pub fn find<T: DeserializeOwned>(input: &Value) -> Self {
        let mismatch = RefCell::default();
        let probe = FieldProbe {
            value: input,
            path: String::new(),
            mismatch: &mismatch,
        };
        // The probe cannot read everything, such as a map with numbers as keys. What it has found
        // until then is still true.
        drop(T::deserialize(probe));
        mismatch.into_inner()
    }

    /// Fails with `invalid_input` if the handler would miss a part of the input.
    pub fn check(&self) -> crate::error::Result {
        let invalid =
            |field: &str, reason: &str| invalid_value("invalid_input", "the input", field, reason);
        if self.has_more_data_parts {
            return Err(invalid("", "the message must have only one `data` part"));
        }
        if let Some((field, meant)) = self.misspelt.first_key_value() {
            let reason = format!("the field is unknown. Did you mean \"{meant}\"?");
            return Err(invalid(field, &reason));
        }
        Ok(())
    }

    /// `prefix` is the path of the object, with a trailing dot unless it is empty.
    fn compare(&mut self, prefix: &str, declared: &[&str], sent: &Map<String, Value>) {
        for name in sent.keys() {
            if declared.contains(&name.as_str()) {
                continue;
            }

            let letters = letters_of(name);
            let mut absent = declared.iter().filter(|other| !sent.contains_key(**other));
            if let Some(meant) = absent.find(|other| letters_of(other) == letters) {
                self.misspelt
                    .insert(format!("{prefix}{name}"), format!("{prefix}{meant}"));
            }
        }
    }
}

fn letters_of(name: &str) -> String {
    name.to_lowercase().replace(['_', '-', '.', ' '], "")
}

/// A deserializer that compares each struct's fields with those of the value.
struct FieldProbe<'a> {
    value: &'a Value,
    path: String,
    mismatch: &'a RefCell<FieldMismatch>,
}

impl<'a> FieldProbe<'a> {
    fn child(&self, value: &'a Value, path: String) -> Self {
        Self {
            value,
            path,
            mismatch: self.mismatch,
        }
    }
}

impl<'a> IntoDeserializer<'a, Error> for FieldProbe<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'a> Deserializer<'a> for FieldProbe<'a> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        let item = |value: &'a Value| self.child(value, format!("{}[]", self.path));
        match self.value {
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.iter().map(item))),
            Value::Object(entries) => {
                let entries = entries
                    .iter()
                    .map(|(key, value)| (key.as_str(), item(value)));
                visitor.visit_map(MapDeserializer::new(entries))
            }
            other => other.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        declared: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Value::Object(sent) = self.value else {
            return self.deserialize_any(visitor);
        };
        let separator = if self.path.is_empty() { "" } else { "." };
        let prefix = format!("{}{separator}", self.path);
        self.mismatch.borrow_mut().compare(&prefix, declared, sent);

        let fields = sent.iter().map(|(name, value)| {
            let path = format!("{prefix}{name}");
            (name.as_str(), self.child(value, path))
        });
        visitor.visit_map(MapDeserializer::new(fields))
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    /// The variants are not checked. For most kinds of enum, serde does not reveal their fields.
    fn deserialize_enum<V: Visitor<'a>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.value.deserialize_enum(name, variants, visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        <W: Visitor<'a>>
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map identifier
    }
}
