//! Rejects unknown fields in a request, at any depth.
//!
//! This module learns the known fields from the request's type, so nobody has to maintain a list of
//! them. A derived `Deserialize` implementation passes its field names to the deserializer. The
//! module therefore runs that implementation with a fake deserializer (`FieldProbe`), which records
//! the names.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Write;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::value::RawValue;

use super::error_code::{ErrorCode, Refusal, with_field_name};
use super::json::{Json, parse_object};
use super::spelling::suggest_body_field;

/// The limit on the length of a name that an error repeats.
const REPORTED_NAME_CHARS_MAX: usize = 80;

/// The fields that a worker may send back as it has received them, by the name of the request's
/// struct. The server does not read them from that struct.
const ECHOED_FIELDS: &[(&str, &[&str])] = &[
    ("BegunTask", &["attempt"]),
    ("CompleteRequest", &["task_id"]),
    ("FailRequest", &["task_id"]),
    ("ReleaseRequest", &["task_id"]),
    ("RenewRequest", &["task_id"]),
    ("StepRecord", &["answered_at", "outcome"]),
];

/// Pairs of fields that a request can use in place of each other. Each pair consists of two
/// separate struct fields, not of a field and its serde alias. The pairs therefore cannot be
/// learned from serde, and must be listed here.
const INTERCHANGEABLE_FIELDS: &[(&str, &str)] = &[
    ("output", "result"),
    ("reason", "message"),
    ("reason", "error"),
    ("reason", "error_reason"),
    ("url", "callback_url"),
    ("events", "event_types"),
    ("to_agent_id", "provider_agent_id"),
];

/// A segment of a path into a JSON value.
#[derive(Clone, Debug)]
enum PathSegment {
    Field(String),
    Item(usize),
}

/// A JSON object whose values have not been parsed.
type RawObject<'a> = BTreeMap<String, &'a RawValue>;

/// What a struct tells its deserializer about itself.
#[derive(Clone, Copy)]
struct StructShape {
    name: &'static str,
    fields: &'static [&'static str],
}

impl StructShape {
    fn echoed_fields(self) -> &'static [&'static str] {
        let entry = ECHOED_FIELDS.iter().find(|(name, _)| *name == self.name);
        entry.map(|(_, fields)| *fields).unwrap_or_default()
    }
}

/// Finds the struct at a path in a request's type. It is a function pointer, so that the search is
/// compiled once instead of once for each type.
type StructAt = fn(&[PathSegment]) -> Option<StructShape>;

/// Returns a struct's field names, including aliases. Returns `None` if `T` is not a struct.
#[must_use]
pub fn fields<T: DeserializeOwned>() -> Option<&'static [&'static str]> {
    struct_at::<T>(&[]).map(|shape| shape.fields)
}

fn struct_at<T: DeserializeOwned>(path: &[PathSegment]) -> Option<StructShape> {
    let found = Cell::new(None);
    // Deserializing from the probe always fails. Only the field names that the probe records
    // matter.
    let _ = T::deserialize(FieldProbe {
        path,
        found: &found,
    });
    found.get()
}

/// A fake deserializer that discovers a struct's field names. When serde deserializes a struct, it
/// passes the struct's field names to the deserializer. The probe saves those names in `found`.
///
/// To reach a nested struct, the probe pretends that the input contains the fields and list items
/// that `path` names.
#[derive(Clone, Copy)]
struct FieldProbe<'a> {
    path: &'a [PathSegment],
    found: &'a Cell<Option<StructShape>>,
}

impl FieldProbe<'_> {
    fn descend<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let probe_for = |path| FieldProbe {
            path,
            found: self.found,
        };
        match self.path.split_first() {
            Some((PathSegment::Field(name), path)) => visitor.visit_map(MapDeserializer::new(
                std::iter::once((name.as_str(), probe_for(path))),
            )),
            Some((PathSegment::Item(_), path)) => {
                visitor.visit_seq(SeqDeserializer::new(std::iter::once(probe_for(path))))
            }
            None => Err(serde::de::Error::custom("the end")),
        }
    }
}

impl<'de> Deserializer<'de> for FieldProbe<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.path.is_empty() {
            self.found.set(Some(StructShape { name, fields }));
        }
        self.descend(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.descend(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map enum identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for FieldProbe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Parses a request.
///
/// # Errors
/// Fails with `invalid_payload` if a field is unknown, or if [`parse_object`] fails.
pub fn parse_checked<T: DeserializeOwned>(text: &str) -> Result<T, Refusal> {
    parse_checked_beside(text, &[])
}

/// Like [`parse_checked`], for a request that also has `other_fields`, which other code reads.
pub fn parse_checked_beside<T: DeserializeOwned>(
    text: &str,
    other_fields: &[&str],
) -> Result<T, Refusal> {
    // The names come first, because a misspelt field would otherwise be reported as missing.
    check_value(struct_at::<T>, text, &mut Vec::new(), other_fields)?;
    parse_object(text)
}

/// Fails if the text is an object with another field than `known_fields`.
pub fn check_field_names(text: &str, known_fields: &[&str]) -> Result<(), Refusal> {
    let sent: RawObject<'_> = serde_json::from_str(text).unwrap_or_default();
    match sent
        .keys()
        .find(|name| !known_fields.contains(&name.as_str()))
    {
        Some(name) => Err(unknown_field(&[], name, known_fields, &[])),
        None => Ok(()),
    }
}

/// Checks the names in the value at `path`.
fn check_value(
    struct_at: StructAt,
    text: &str,
    path: &mut Vec<PathSegment>,
    other_fields: &[&str],
) -> Result<(), Refusal> {
    let text = text.trim_start();
    let mut members: Vec<(PathSegment, &RawValue)> = Vec::new();

    // Only structs, and lists and maps of structs, are parsed, because free-form JSON may be large.
    if text.starts_with('[') && has_struct_at(struct_at, path, PathSegment::Item(0)) {
        let items: Vec<&RawValue> = serde_json::from_str(text).unwrap_or_default();
        for (index, item) in items.into_iter().enumerate() {
            members.push((PathSegment::Item(index), item));
        }
    } else if text.starts_with('{') {
        let shape = struct_at(path);
        if shape.is_none() && !has_struct_at(struct_at, path, PathSegment::Field(String::new())) {
            return Ok(());
        }

        let sent: RawObject<'_> = serde_json::from_str(text).unwrap_or_default();
        for (name, value) in sent {
            match shape {
                Some(shape) if !shape.fields.contains(&name.as_str()) => {
                    let unread_fields = [other_fields, shape.echoed_fields()].concat();
                    if !unread_fields.contains(&name.as_str()) {
                        return Err(unknown_field(path, &name, shape.fields, &unread_fields));
                    }
                }
                _ => members.push((PathSegment::Field(name), value)),
            }
        }
    }

    for (segment, value) in members {
        path.push(segment);
        check_value(struct_at, value.get(), path, &[])?;
        path.pop();
    }
    Ok(())
}

fn has_struct_at(struct_at: StructAt, path: &mut Vec<PathSegment>, member: PathSegment) -> bool {
    path.push(member);
    let shape = struct_at(path);
    path.pop();
    shape.is_some()
}

/// Builds the error for an unknown field. It suggests the nearest valid name, or else lists
/// `known_fields`.
fn unknown_field(
    path: &[PathSegment],
    name: &str,
    known_fields: &[&str],
    other_fields: &[&str],
) -> Refusal {
    let field = format_path(path, name);
    let valid_names = known_fields.iter().chain(other_fields).copied();
    if let Some(suggestion) = suggest_body_field(name, valid_names) {
        return did_you_mean(&field, &format_path(path, suggestion));
    }

    let mut message = "unknown name. Remove it".to_owned();
    if !known_fields.is_empty() {
        message = format!("{message}, or use one of: {}", known_fields.join(", "));
    }
    let refusal = Refusal::invalid(with_field_name(&field, &message));
    Refusal {
        field: Some(field.into()),
        ..refusal
    }
}

/// Returns the alias under which the client sent `field`, if it used one.
#[must_use]
pub fn alias_used<T: DeserializeOwned>(text: &[u8], field: &str) -> Option<String> {
    let parse_error = |text: &str| serde_json::from_str::<T>(text).err();
    find_alias(text, field, fields::<T>()?, parse_error)
}

fn find_alias(
    text: &[u8],
    field: &str,
    known_fields: &[&str],
    parse_error: fn(&str) -> Option<serde_json::Error>,
) -> Option<String> {
    let sent: RawObject<'_> = serde_json::from_slice(text).ok()?;
    if !known_fields.contains(&field) || sent.contains_key(field) {
        return None;
    }

    let is_interchangeable = |name: &str| {
        INTERCHANGEABLE_FIELDS
            .iter()
            .any(|pair| *pair == (name, field) || *pair == (field, name))
    };

    // To find out whether two names are aliases of the same field, deserialize an object that
    // contains both names. If they are aliases, serde reports a duplicate field.
    let is_same_field = |name: &str, value: &RawValue| {
        let object_with_both = format!(
            "{{{}:{},{}:null}}",
            Json::from_value(name).as_str(),
            value.get(),
            Json::from_value(field).as_str()
        );
        let error_message = parse_error(&object_with_both).map(|error| error.to_string());
        error_message.is_some_and(|message| message.starts_with("duplicate field"))
    };

    let mut names = sent
        .iter()
        .filter(|(name, _)| known_fields.contains(&name.as_str()));
    let found = names.find(|(name, value)| is_interchangeable(name) || is_same_field(name, value));
    found.map(|(name, _)| name.clone())
}

/// Formats a field's full path for an error message.
fn format_path(path: &[PathSegment], name: &str) -> String {
    let mut text = String::new();
    for segment in path {
        match segment {
            PathSegment::Field(name) => text.push_str(name),
            PathSegment::Item(index) => {
                text.truncate(text.trim_end_matches('.').len());
                // Writing to a string cannot fail.
                let _ = write!(text, "[{index}]");
            }
        }
        text.push('.');
    }

    text.push_str(name);
    truncate_name(&text)
}

/// Truncates a name for echoing to the client.
#[must_use]
pub fn truncate_name(name: &str) -> String {
    match name.char_indices().nth(REPORTED_NAME_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

/// Builds the error for a misnamed field.
#[must_use]
pub fn did_you_mean(sent: &str, suggested: &str) -> Refusal {
    let message = with_field_name(sent, &format!("unknown name; did you mean `{suggested}`?"));
    let refusal = Refusal {
        field: Some(sent.to_owned().into()),
        ..Refusal::new(ErrorCode::InvalidPayload)
    };
    Refusal {
        message: Some(message),
        ..refusal
    }
    .with_detail("did_you_mean", suggested)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    #[allow(dead_code, reason = "only read")]
    struct Order {
        price: u8,
        #[serde(default, alias = "note")]
        remark: Option<String>,
        input: Option<Json>,
        to: Option<Address>,
        #[serde(default)]
        items: Vec<Item>,
        stock: Option<BTreeMap<String, Option<Item>>>,
    }

    #[derive(Deserialize)]
    #[allow(dead_code, reason = "only read")]
    struct Address {
        street: String,
    }

    #[derive(Deserialize)]
    #[allow(dead_code, reason = "only read")]
    struct Item {
        #[serde(alias = "mass")]
        weight: Option<u8>,
    }

    #[test]
    fn a_type_tells_its_fields_at_every_depth() {
        assert_eq!(
            fields::<Order>().unwrap().len(),
            7,
            "with the other name of one"
        );
        assert!(fields::<Order>().unwrap().contains(&"note"));
        assert_eq!(fields::<Json>(), None);
        assert_eq!(fields::<Vec<Order>>(), None);
    }

    fn refusal(text: &str) -> Refusal {
        parse_checked::<Order>(text).err().unwrap()
    }

    #[test]
    fn an_unknown_field_is_rejected_at_every_depth() {
        let valid = r#"{"price":1,"note":"x","input":{"any":1},"items":[{"mass":1}]}"#;
        assert!(parse_checked::<Order>(valid).is_ok());

        for (text, field) in [
            (r#"{"price":1,"zeal":1}"#, "zeal"),
            (r#"{"to":{"street":"a","floor":2}}"#, "to.floor"),
            (r#"{"items":[{},{"colour":[]}]}"#, "items[1].colour"),
            (r#"{"stock":{"a":null,"b":{"tint":1}}}"#, "stock.b.tint"),
        ] {
            assert_eq!(refusal(text).field.unwrap(), field);
        }

        assert_eq!(
            refusal(r#"{"to":{"floor":2}}"#).message.unwrap(),
            "`to.floor`: unknown name. Remove it, or use one of: street"
        );
        let long = refusal(&format!(r#"{{"{}":0}}"#, "z".repeat(200)));
        assert_eq!(
            long.field.unwrap().chars().count(),
            REPORTED_NAME_CHARS_MAX + 1
        );
    }

    #[test]
    fn another_readers_field_is_accepted_only_at_the_top() {
        let parse = |text| parse_checked_beside::<Order>(text, &["id"]).is_ok();
        assert!(parse(r#"{"price":1,"id":7}"#));
        assert!(!parse(r#"{"price":1,"items":[{"id":7}]}"#));

        assert!(check_field_names(r#"{"id":7}"#, &["id"]).is_ok());
        assert!(check_field_names(r#"{"ttl":7}"#, &["id"]).is_err());
    }

    #[test]
    fn a_field_is_known_by_the_name_that_was_sent() {
        let sent = |text: &str, field: &str| alias_used::<Order>(text.as_bytes(), field);
        assert_eq!(
            sent(r#"{"price":1,"note":"x"}"#, "remark"),
            Some("note".into())
        );
        assert_eq!(sent(r#"{"price":1,"remark":"x"}"#, "remark"), None);
        assert_eq!(sent(r#"{"price":1}"#, "remark"), None);
        assert_eq!(sent(r#"{"price":1,"note":"x"}"#, "input"), None);
        assert_eq!(sent("[]", "remark"), None);
    }

    #[test]
    fn the_error_names_the_nearest_spelling() {
        for (text, field, meant) in [
            (r#"{"prize":5}"#, "prize", "price"),
            (r#"{"price":1,"prize":5}"#, "prize", "price"),
            (r#"{"to":{"Street":"x"}}"#, "to.Street", "to.street"),
            (
                r#"{"items":[{},{"wieght":5}]}"#,
                "items[1].wieght",
                "items[1].weight",
            ),
        ] {
            let refusal = refusal(text);
            assert_eq!(refusal.details[0].1, Json::from_value(meant));
            assert_eq!(refusal.field.unwrap(), field);
        }
    }
}
