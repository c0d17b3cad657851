//! Finds unknown fields in a request, at any depth.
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
use super::spelling::{suggest_body_field, suggest_name};

/// Limits on how many unknown names are reported, and on the length of each name.
const REPORTED_NAMES_MAX: usize = 20;
const REPORTED_NAME_CHARS_MAX: usize = 80;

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

/// Returns a struct's field names, including aliases. Returns `None` if `T` is not a struct.
#[must_use]
pub fn fields<T: DeserializeOwned>() -> Option<&'static [&'static str]> {
    fields_at::<T>(&[])
}

fn fields_at<T: DeserializeOwned>(path: &[PathSegment]) -> Option<&'static [&'static str]> {
    let found = Cell::new(None);
    // Deserializing from the probe always fails. Only the field names that the probe records
    // matter.
    let _ = T::deserialize(FieldProbe {
        path,
        found: &found,
    });
    found.get()
}

/// The operations that the search needs from a request type. They are function pointers, so that
/// the search is compiled once instead of once for each type.
#[derive(Clone, Copy)]
struct RequestType {
    fields_at: fn(&[PathSegment]) -> Option<&'static [&'static str]>,
    /// Deserializes the type from a text and returns the error, if any.
    parse_error: fn(&str) -> Option<serde_json::Error>,
}

impl RequestType {
    fn of<T: DeserializeOwned>() -> Self {
        Self {
            fields_at: fields_at::<T>,
            parse_error: |text| serde_json::from_str::<T>(text).err(),
        }
    }
}

/// A fake deserializer that discovers a struct's field names. When serde deserializes a struct, it
/// passes the struct's field names to the deserializer. The probe saves those names in `found`.
///
/// To reach a nested struct, the probe pretends that the input contains the fields and list items
/// that `path` names.
#[derive(Clone, Copy)]
struct FieldProbe<'a> {
    path: &'a [PathSegment],
    found: &'a Cell<Option<&'static [&'static str]>>,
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
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.path.is_empty() {
            self.found.set(Some(fields));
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

/// Returns the paths of the fields that deserializing `T` would ignore.
///
/// # Errors
/// Fails with `invalid_payload` and a `did_you_mean` hint if an unknown field looks like a misnamed
/// known field.
pub fn ignored_fields<T: DeserializeOwned>(text: &str) -> Result<Vec<String>, Refusal> {
    let mut ignored = Vec::new();
    collect_ignored_fields(RequestType::of::<T>(), text, &mut Vec::new(), &mut ignored)?;
    Ok(ignored)
}

fn collect_ignored_fields(
    shape: RequestType,
    text: &str,
    path: &mut Vec<PathSegment>,
    ignored: &mut Vec<String>,
) -> Result<(), Refusal> {
    let text = text.trim_start();
    if text.starts_with('[') {
        path.push(PathSegment::Item(0));
        let items_are_structs = (shape.fields_at)(path).is_some();
        path.pop();

        // Parse the items only if they are structs, because free-form JSON may be large.
        let items = if items_are_structs {
            serde_json::from_str(text).unwrap_or_default()
        } else {
            Vec::new()
        };

        for (index, item) in items.into_iter().enumerate() {
            let item: &RawValue = item;
            path.push(PathSegment::Item(index));
            collect_ignored_fields(shape, item.get(), path, ignored)?;
            path.pop();
        }

        return Ok(());
    }

    let known_fields = if text.starts_with('{') {
        (shape.fields_at)(path)
    } else {
        None
    };
    let Some(known_fields) = known_fields else {
        return Ok(());
    };
    let sent: RawObject<'_> = serde_json::from_str(text).unwrap_or_default();

    // Collects the known fields that the client has sent under an alias. These fields are already
    // present, so they are never suggested as the correction for an unknown name.
    let mut aliased_fields: Vec<&str> = Vec::new();
    for (name, value) in &sent {
        if known_fields.contains(&name.as_str()) {
            path.push(PathSegment::Field(name.clone()));
            collect_ignored_fields(shape, value.get(), path, ignored)?;
            path.pop();
            continue;
        }

        loop {
            let is_absent =
                |field: &&str| !sent.contains_key(*field) && !aliased_fields.contains(field);
            let Some(suggestion) =
                suggest_body_field(name, known_fields.iter().copied().filter(is_absent))
            else {
                break;
            };

            if alias_used_at(shape, path, &sent, known_fields, suggestion).is_none() {
                return Err(did_you_mean(
                    &format_path(path, name),
                    &format_path(path, suggestion),
                ));
            }

            aliased_fields.push(suggestion);
        }

        if ignored.len() < REPORTED_NAMES_MAX {
            ignored.push(format_path(path, name));
        }
    }

    Ok(())
}

/// Returns the alias under which the client sent `field`, if it used one.
#[must_use]
pub fn alias_used<T: DeserializeOwned>(text: &[u8], field: &str) -> Option<String> {
    let sent: RawObject<'_> = serde_json::from_slice(text).ok()?;
    let known_fields = fields::<T>()?;
    if !known_fields.contains(&field) || sent.contains_key(field) {
        return None;
    }
    alias_used_at(RequestType::of::<T>(), &[], &sent, known_fields, field).map(str::to_owned)
}

/// Works like [`alias_used`] for the object at `path`.
fn alias_used_at<'a>(
    shape: RequestType,
    path: &[PathSegment],
    sent: &'a RawObject<'_>,
    known_fields: &[&str],
    field: &str,
) -> Option<&'a str> {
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
        let document = path
            .iter()
            .rev()
            .fold(object_with_both, |inner, segment| match segment {
                PathSegment::Field(name) => {
                    format!("{{{}:{inner}}}", Json::from_value(name).as_str())
                }
                PathSegment::Item(_) => format!("[{inner}]"),
            });
        let error_message = (shape.parse_error)(&document).map(|error| error.to_string());
        error_message.is_some_and(|message| message.starts_with("duplicate field"))
    };

    let mut names = sent
        .iter()
        .filter(|(name, _)| known_fields.contains(&name.as_str()));
    let found = names.find(|(name, value)| is_interchangeable(name) || is_same_field(name, value));
    found.map(|(name, _)| name.as_str())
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

/// Improves a "field is missing" error. If one of the unknown fields was probably meant as the
/// missing field, returns a "did you mean" error instead.
#[must_use]
pub fn explain_missing_field(refusal: Refusal, ignored: &[String]) -> Refusal {
    let is_missing = refusal
        .message
        .as_deref()
        .is_some_and(|message| message.ends_with(" is missing"));
    if !is_missing {
        return refusal;
    }
    let Some(field) = refusal.field.as_deref() else {
        return refusal;
    };

    let (parent_path, missing) = field.rsplit_once('.').unwrap_or(("", field));
    let is_misspelling = |sent: &&String| {
        let (sent_parent_path, name) = sent.rsplit_once('.').unwrap_or(("", sent));
        sent_parent_path == parent_path && suggest_name(name, std::iter::once(missing)).is_some()
    };
    match ignored.iter().find(is_misspelling) {
        Some(sent) => did_you_mean(sent, field),
        None => refusal,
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

/// Parses a channel payload or the arguments of an MCP tool with the same checks as a REST body.
///
/// # Errors
/// Fails if [`parse_object`] fails, or if a field is misnamed and would otherwise be dropped
/// silently.
pub fn parse_checked<T: DeserializeOwned>(text: &str) -> Result<T, Refusal> {
    let ignored = ignored_fields::<T>(text)?;
    parse_object(text).map_err(|refusal| explain_missing_field(refusal, &ignored))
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
            6,
            "with the other name of one"
        );
        assert!(fields::<Order>().unwrap().contains(&"note"));
        assert_eq!(fields::<Json>(), None);
        assert_eq!(fields::<Vec<Order>>(), None);
    }

    #[test]
    fn what_nobody_reads_is_named_by_its_path() {
        let read = |text: &str| ignored_fields::<Order>(text).unwrap();
        assert_eq!(
            read(r#"{"price":1,"note":"x","input":{"any":1},"items":[{"weight":1}]}"#),
            [""; 0]
        );
        assert_eq!(
            read(
                r#"{"zeal":1,"to":{"street":"a","floor":2},"items":[{},{"colour":[]}],"input":[{"a":1}]}"#
            ),
            ["items[1].colour", "to.floor", "zeal"]
        );

        assert_eq!(read("[1]"), [""; 0]);
        assert_eq!(read("7"), [""; 0]);
        let many: Vec<String> = (0..99)
            .map(|n| format!("\"{}{n}\":0", "z".repeat(200)))
            .collect();
        let listed = read(&format!("{{{}}}", many.join(",")));
        assert_eq!(
            (listed.len(), listed[0].chars().count()),
            (REPORTED_NAMES_MAX, REPORTED_NAME_CHARS_MAX + 1)
        );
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
    fn a_name_that_was_meant_is_asked_for() {
        let refusal = |text: &str| {
            let refusal = ignored_fields::<Order>(text).unwrap_err();
            (
                refusal.field.unwrap().into_owned(),
                refusal.details[0].1.as_str().to_owned(),
            )
        };
        assert_eq!(
            refusal(r#"{"prize":5}"#),
            ("prize".into(), "\"price\"".into())
        );

        assert_eq!(
            refusal(r#"{"items":[{},{"wieght":5}]}"#),
            ("items[1].wieght".into(), "\"items[1].weight\"".into())
        );
        assert_eq!(refusal(r#"{"to":{"Street":"x"}}"#).0, "to.Street");
        let missing = |field: &'static str| {
            Refusal::field(
                ErrorCode::InvalidPayload,
                field,
                format!("{field}: is missing"),
            )
        };

        let left = ["a.contents".to_owned(), "contents".to_owned()];
        assert_eq!(
            explain_missing_field(missing("content"), &left)
                .field
                .unwrap(),
            "contents"
        );
        assert_eq!(
            explain_missing_field(missing("a.content"), &left)
                .field
                .unwrap(),
            "a.contents"
        );

        assert_eq!(
            explain_missing_field(missing("price"), &left)
                .field
                .unwrap(),
            "price"
        );
        assert_eq!(
            ignored_fields::<Order>(r#"{"price":1,"prize":5}"#).unwrap(),
            ["prize"],
            "it is there as well"
        );

        // Under its other name, too, and at every depth.
        assert_eq!(
            ignored_fields::<Order>(r#"{"price":1,"note":"x","remarks":1}"#).unwrap(),
            ["remarks"]
        );
        assert_eq!(
            ignored_fields::<Order>(r#"{"items":[{},{"mass":5,"weights":1}]}"#).unwrap(),
            ["items[1].weights"]
        );

        assert_eq!(
            refusal(r#"{"items":[{"weights":1}]}"#).0,
            "items[0].weights"
        );
    }
}
