//! Compares the fields of a valid input with those of its type, which serde passes only to a
//! deserializer.
//!
//! A nested object often comes from another system, and has many fields that the type does not
//! need. Below the top level, an unknown field therefore counts only if its name resembles that of
//! an absent one.

use std::cell::RefCell;
use std::collections::BTreeMap;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Map, Value};

/// Shorter names, such as `x` and `y`, resemble each other without being misspelt.
const NAME_CHARS_MIN: usize = 4;

/// How the fields of a valid input differ from those of its type.
#[derive(Default)]
pub struct FieldMismatch {
    /// The top-level fields that the type does not have.
    pub unknown: Vec<String>,
    /// The top-level fields that the input does not have.
    pub absent: Vec<String>,
    /// Maps the path of each misspelt nested field, such as `items[].euro`, to the path that was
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

    fn compare(&mut self, path: &str, declared: &[&str], sent: &Map<String, Value>) {
        let mut absent = Vec::new();
        for name in declared {
            if !sent.contains_key(*name) {
                absent.push((*name).to_owned());
            }
        }
        let unknown = sent
            .keys()
            .filter(|name| !declared.contains(&name.as_str()));

        if path.is_empty() {
            // The client's options travel beside a text input.
            self.unknown = unknown.filter(|name| *name != "options").cloned().collect();
            self.absent = absent;
            return;
        }

        for name in unknown {
            if let Some(meant) = absent.iter().find(|other| are_similar(name, other)) {
                self.misspelt
                    .insert(format!("{path}.{name}"), format!("{path}.{meant}"));
            }
        }
    }
}

/// Returns whether two names differ only in case, in separators, and in one letter or one swap of
/// neighbouring letters.
fn are_similar(name: &str, other_name: &str) -> bool {
    let letters = |name: &str| -> Vec<char> {
        name.to_lowercase()
            .replace(['_', '-'], "")
            .chars()
            .collect()
    };
    let mut one = letters(name);
    let mut other = letters(other_name);
    if one == other {
        return true;
    }
    if one.len().max(other.len()) < NAME_CHARS_MIN {
        return false;
    }

    while !one.is_empty() && one.last() == other.last() {
        one.pop();
        other.pop();
    }
    while !one.is_empty() && one.first() == other.first() {
        one.remove(0);
        other.remove(0);
    }

    // Names such as `line1` and `line2` belong to different fields.
    if one.iter().chain(&other).any(char::is_ascii_digit) {
        return false;
    }
    let is_swap = one.len() == 2 && one.iter().eq(other.iter().rev());
    is_swap || one.len().max(other.len()) == 1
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
        self.mismatch
            .borrow_mut()
            .compare(&self.path, declared, sent);

        let separator = if self.path.is_empty() { "" } else { "." };
        let fields = sent.iter().map(|(name, value)| {
            let path = format!("{}{separator}{name}", self.path);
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
