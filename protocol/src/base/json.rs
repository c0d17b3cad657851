//! JSON that is passed through unchanged, and the checks on untrusted JSON.
//!
//! A payload is validated and then stored as raw text. It is not parsed into a tree, so its numbers
//! keep all their digits. MCP's structured results do need a tree, but that tree also stores
//! numbers as text. Only two things in a payload are changed: lone surrogates become U+FFFD, and
//! line breaks between tokens become spaces.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::de::{DeserializeOwned, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use super::amount::InvalidAmount;
use super::error_code::{ErrorCode, Refusal, with_field_name};
use super::lenient_integers::rewrite_rejected_integer;

/// One valid JSON value as UTF-8 text. It is cheap to clone, and is copied into outgoing frames
/// unchanged.
#[derive(Clone, PartialEq, Eq)]
pub struct Json(Bytes);

impl Json {
    /// `{}`
    #[must_use]
    pub fn empty_object() -> Self {
        Self(Bytes::from_static(b"{}"))
    }

    /// `null`
    #[must_use]
    pub fn null() -> Self {
        Self(Bytes::from_static(b"null"))
    }

    /// Serializes a value to JSON. Returns `null` if serialization fails. That happens only for a
    /// map with non-string keys, and this workspace serializes no such map.
    #[must_use]
    pub fn from_value<T: Serialize + ?Sized>(value: &T) -> Self {
        serde_json::to_vec(value).map_or_else(|_| Self::null(), |text| Self(text.into()))
    }

    /// Copies validated JSON, and normalises it so that every client can read it. Lone surrogate
    /// escapes become U+FFFD. Line breaks between tokens become spaces, so that the JSON fits on
    /// one line of a server-sent event.
    #[must_use]
    pub fn from_raw(raw: &RawValue) -> Self {
        let text = raw.get();
        if is_normalized(text) {
            return Self(Bytes::copy_from_slice(text.as_bytes()));
        }

        // In valid JSON, line breaks can occur only between tokens, so replacing them changes no
        // value.
        Self(
            without_lone_surrogates(text)
                .into_owned()
                .replace(['\n', '\r'], " ")
                .into(),
        )
    }

    /// Wraps JSON that this crate encoded itself.
    #[must_use]
    pub fn from_trusted_bytes(text: Bytes) -> Self {
        debug_assert!(
            serde_json::from_slice::<serde::de::IgnoredAny>(&text).is_ok(),
            "not JSON: {text:?}"
        );
        Self(text)
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    #[must_use]
    pub fn bytes(&self) -> Bytes {
        self.0.clone()
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        // Every constructor receives valid UTF-8, so this conversion should never fail. If it does
        // fail because of a bug, the result is an empty string. An empty string is not valid JSON,
        // so nobody mistakes it for a real value.
        std::str::from_utf8(&self.0).unwrap_or_default()
    }

    /// Deserializes the value into `T`.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.0)
    }
}

/// Returns `true` if the text has no backslash and no line break. Such a text has nothing to
/// normalise, so `Json::from_raw` can copy it unchanged.
fn is_normalized(text: &str) -> bool {
    memchr::memchr3(b'\\', b'\n', b'\r', text.as_bytes()).is_none()
}

impl fmt::Debug for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let raw: &RawValue =
            serde_json::from_str(self.as_str()).map_err(serde::ser::Error::custom)?;
        raw.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = Box::<RawValue>::deserialize(deserializer)?;
        Ok(if is_normalized(raw.get()) {
            Self(Box::<str>::from(raw).into_boxed_bytes().into())
        } else {
            Self::from_raw(&raw)
        })
    }
}

/// For `#[serde(default, deserialize_with = …)]`: distinguishes an explicit `null` from an absent
/// field.
pub fn given<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// Whether the value equals its type's default. Use this in `#[serde(skip_serializing_if = …)]` to
/// omit such fields.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Serializes the JSON text as bytes, and validates the text when deserializing. Use this module
/// with `#[serde(with = …)]` in binary formats.
pub mod as_bytes {
    use serde::de::{Error, Visitor};
    use serde::{Deserializer, Serializer};

    use super::Json;

    pub fn serialize<S: Serializer>(json: &Json, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(json.as_bytes())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Json, D::Error> {
        struct Text;
        impl Visitor<'_> for Text {
            type Value = Json;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("JSON text as bytes")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Json, E> {
                serde_json::from_slice(bytes).map_err(E::custom)
            }
        }
        deserializer.deserialize_bytes(Text)
    }
}

/// Like [`as_bytes`] for any serializable type, which is encoded as JSON text.
pub mod as_text {
    use serde::de::{DeserializeOwned, Error};
    use serde::{Deserializer, Serialize, Serializer};

    use super::{Json, as_bytes};

    pub fn serialize<T: Serialize, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        as_bytes::serialize(&Json::from_value(value), serializer)
    }

    pub fn deserialize<'de, T: DeserializeOwned, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        as_bytes::deserialize(deserializer)?
            .parse()
            .map_err(D::Error::custom)
    }
}

/// A string that tolerates lone surrogate escapes, such as `"\ud800"`, which JavaScript writes for
/// broken strings. Each one becomes U+FFFD instead of making the whole message invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LossyString(pub String);

impl<'de> Deserialize<'de> for LossyString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl<'de> Visitor<'de> for Text {
            type Value = LossyString;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<LossyString, E> {
                Ok(LossyString(text.to_owned()))
            }

            // When a string is deserialized as bytes, serde_json passes lone surrogates through in
            // their three-byte encoding.
            fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<LossyString, E> {
                Ok(LossyString(replace_surrogates(bytes)))
            }
        }
        deserializer.deserialize_bytes(Text)
    }
}

/// Decodes UTF-8, replacing each three-byte lone surrogate with U+FFFD.
pub(crate) fn replace_surrogates(bytes: &[u8]) -> String {
    if let Ok(text) = simdutf8::basic::from_utf8(bytes) {
        return text.to_owned();
    }

    let mut out = String::with_capacity(bytes.len());
    let mut rest = bytes;
    while !rest.is_empty() {
        match std::str::from_utf8(rest) {
            Ok(text) => {
                out.push_str(text);
                break;
            }
            Err(error) => {
                let (valid, broken) = rest.split_at(error.valid_up_to());
                out.push_str(std::str::from_utf8(valid).unwrap_or_default());
                out.push(char::REPLACEMENT_CHARACTER);
                let is_surrogate = broken.len() >= 3 && broken[0] == 0xED && broken[1] >= 0xA0;
                let skip = if is_surrogate {
                    3
                } else {
                    error.error_len().unwrap_or(broken.len())
                };
                rest = &broken[skip..];
            }
        }
    }

    out
}

/// Returns whether objects and arrays are nested more than `depth_max` levels deep. The text is not
/// validated.
#[must_use]
pub fn is_nested_deeper_than(text: &[u8], depth_max: usize) -> bool {
    // Text with at most `depth_max` opening brackets cannot be nested too deeply. This quick count
    // avoids the full scan for most messages.
    if text.len() <= depth_max
        || memchr::memchr2_iter(b'{', b'[', text)
            .nth(depth_max)
            .is_none()
    {
        return false;
    }

    let mut depth = 0_usize;
    let mut in_string = false;
    let mut escaped = false;
    for &byte in text {
        if in_string {
            match byte {
                _ if escaped => escaped = false,
                b'\\' => escaped = true,
                b'"' => in_string = false,
                _ => {}
            }
            continue;
        }

        match byte {
            b'"' => in_string = true,
            b'{' | b'[' => {
                depth += 1;
                if depth > depth_max {
                    return true;
                }
            }
            b'}' | b']' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }

    false
}

/// An object's fields in order, duplicates included.
pub(crate) struct RawFields<'a>(pub(crate) Vec<(String, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for RawFields<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct All;
        impl<'de> Visitor<'de> for All {
            type Value = RawFields<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut fields = Vec::new();
                while let Some(field) = map.next_entry()? {
                    fields.push(field);
                }
                Ok(RawFields(fields))
            }
        }
        deserializer.deserialize_map(All)
    }
}

/// Keys that cause prototype pollution when JavaScript clients merge objects.
const POISONED_KEYS: [&str; 3] = ["__proto__", "constructor", "prototype"];

/// Returns whether any object in the value has a key that could cause prototype pollution.
#[must_use]
pub fn has_poisoned_key(value: &Json) -> bool {
    fn poisoned(raw: &RawValue) -> bool {
        if let Ok(RawFields(fields)) = serde_json::from_str(raw.get()) {
            return fields
                .iter()
                .any(|(key, inner)| POISONED_KEYS.contains(&key.as_str()) || poisoned(inner));
        }
        serde_json::from_str::<Vec<&RawValue>>(raw.get())
            .is_ok_and(|items| items.into_iter().any(poisoned))
    }

    value
        .parse::<Box<RawValue>>()
        .is_ok_and(|raw| poisoned(&raw))
}

/// Deserializes a JSON object. An array is rejected, although a derived deserializer would accept
/// it and match its elements to the fields by position.
///
/// # Errors
/// Fails with `invalid_payload` or `invalid_amount`. The error names the field and its expected
/// format. It never repeats the value, which could be a misplaced secret.
pub fn parse_object<T: DeserializeOwned>(text: &str) -> Result<T, Refusal> {
    let mut parsed = None;
    let text = parse_with_integer_rewrites(text, &mut |text| {
        parsed = Some(serde_json::from_str(text)?);
        Ok(())
    })?;

    match parsed {
        Some(value) => Ok(value),
        // Parse again, tracking the path to the error.
        None => serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_str(&text))
            .map_err(|error| refusal_from_serde_error(&error)),
    }
}

/// Calls `parse` on the text. If `parse` rejects an integer that is written as a float, such as
/// `5.0`, that number is rewritten as an integer and `parse` is called again. Returns the last
/// version of the text.
fn parse_with_integer_rewrites<'a>(
    text: &'a str,
    parse: &mut dyn FnMut(&str) -> serde_json::Result<()>,
) -> Result<Cow<'a, str>, Refusal> {
    if !text.trim_start().starts_with('{') {
        return Err(Refusal::invalid("expected an object"));
    }

    let mut text = Cow::Borrowed(text);
    for _ in 0..(REPARSE_BYTES_MAX / text.len()).clamp(REPARSES_MIN, REPARSES_MAX) {
        match parse(&text).map_err(|error| rewrite_rejected_integer(&text, &error)) {
            Ok(()) => return Ok(text),
            Err(Some(rewritten)) => text = rewritten.into(),
            Err(None) => break,
        }
    }

    // A syntax error may be inside a field that the server does not know, so report it without a
    // field name.
    if serde_json::from_str::<IgnoredAny>(&text).is_err() {
        return Err(Refusal::invalid("not valid JSON"));
    }
    Ok(text)
}

/// When a request writes an integer as a float, such as `5.0`, the number is rewritten and the
/// whole request is parsed again. These constants limit how often that happens for one request.
const REPARSE_BYTES_MAX: usize = 32 * 1024 * 1024;
const REPARSES_MIN: usize = 8;
const REPARSES_MAX: usize = 512;

/// Translates the Rust type name in a deserializer's "expected …" message into words that a client
/// understands.
#[must_use]
pub fn describe_expected_type(expected: &str) -> &str {
    match expected {
        "u8" | "u16" | "u32" | "u64" | "usize" => "a non-negative integer",
        "i16" | "i32" | "i64" => "a whole number",
        "f32" | "f64" => "a number",
        "a sequence" => "a list",
        "a map" => "an object",
        _ if expected.starts_with("struct ") => "an object",
        _ => expected,
    }
}

/// Converts a deserialization error into an API error that names the field, but never repeats the
/// submitted value.
fn refusal_from_serde_error(error: &serde_path_to_error::Error<serde_json::Error>) -> Refusal {
    let serde_message = error.inner().to_string();
    let serde_message = serde_message
        .rsplit_once(" at line ")
        .map_or(serde_message.as_str(), |(before, _)| before);
    let mut path: Vec<String> = error
        .path()
        .iter()
        .map(ToString::to_string)
        .filter(|part| part != "?")
        .collect();

    let (code, message) = if let Some(field) = serde_message.strip_prefix("missing field `") {
        path.push(field.trim_end_matches('`').to_owned());
        (ErrorCode::InvalidPayload, "is missing".to_owned())
    } else if serde_message.starts_with("unknown field") {
        path.pop();
        (ErrorCode::InvalidPayload, "has an unknown field".to_owned())
    } else if serde_message == InvalidAmount.to_string() {
        (ErrorCode::InvalidAmount, serde_message.to_owned())
    } else if let Some((_, expected_type)) = serde_message.rsplit_once(", expected ") {
        (
            ErrorCode::InvalidPayload,
            format!("expected {}", describe_expected_type(expected_type)),
        )
    } else if serde_message.starts_with("expected ") || serde_message.starts_with("duplicate field")
    {
        // These two kinds of serde message (a duplicate field, or a wrong type in place of a name)
        // never quote the submitted value. They are therefore safe to return to the client
        // unchanged.
        (ErrorCode::InvalidPayload, serde_message.to_owned())
    } else {
        (
            ErrorCode::InvalidPayload,
            "the value is not valid".to_owned(),
        )
    };

    if path.is_empty() {
        return Refusal {
            message: Some(message),
            ..Refusal::new(code)
        };
    }

    let path = path.join(".").replace(".[", "[");
    let message = with_field_name(&path, &message);
    Refusal {
        field: Some(path.into()),
        message: Some(message),
        ..Refusal::new(code)
    }
}

/// Returns whether the JSON text contains a lone surrogate escape.
#[must_use]
pub fn has_lone_surrogates(text: &str) -> bool {
    matches!(without_lone_surrogates(text), Cow::Owned(clean) if clean != text)
}

/// Replaces lone surrogate escapes (`\\ud800`) in JSON text with `\\ufffd`, because some parsers
/// reject them.
#[must_use]
pub fn without_lone_surrogates(text: &str) -> Cow<'_, str> {
    if !text.contains("\\ud") && !text.contains("\\uD") {
        return Cow::Borrowed(text);
    }

    let code_unit_at = |offset: usize| -> Option<u32> {
        let digits = text.get(offset..offset + 6)?.strip_prefix("\\u")?;
        u32::from_str_radix(digits, 16).ok()
    };
    let mut out = String::with_capacity(text.len());
    let mut offset = 0;
    let mut copied_until = 0;

    while let Some(next) = text[offset..].find('\\') {
        offset += next;
        match code_unit_at(offset) {
            Some(0xD800..0xDC00) if matches!(code_unit_at(offset + 6), Some(0xDC00..0xE000)) => {
                offset += 12
            }
            Some(0xD800..0xE000) => {
                out.push_str(&text[copied_until..offset]);
                out.push_str("\\ufffd");
                offset += 6;
                copied_until = offset;
            }
            // An escape is a backslash and one more character; both are ASCII in valid JSON.
            _ => offset = (offset + 2).min(text.len()),
        }

        while !text.is_char_boundary(offset) {
            offset += 1;
        }
    }

    out.push_str(&text[copied_until..]);
    Cow::Owned(out)
}

/// Appends `text` as a JSON string, quotes included.
pub fn write_string(out: &mut Vec<u8>, text: &str) {
    // Writing a string into a `Vec` cannot fail.
    let _ = serde_json::to_writer(out, text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_values_through_untouched() {
        let text = r#"{"big":12345678901234567890123,"one":1.0,"e":"\u0000","dup":[1, 2]}"#;
        let json: Json = serde_json::from_str(text).unwrap();
        assert_eq!(json.as_str(), text);
        assert_eq!(
            serde_json::to_string(&[&json]).unwrap(),
            format!("[{text}]")
        );
    }

    /// JSON that was accepted once can be parsed into a tree, and its numbers keep their values
    /// there.
    #[test]
    fn trees_keep_every_number() {
        let text = r#"[1e+400,-0,1.0,1,0.12345678901234567890,12345678901234567890123,-1e-400]"#;
        let json: Json = serde_json::from_str(text).unwrap();
        assert_eq!(json.parse::<serde_json::Value>().unwrap().to_string(), text);
        assert_eq!(
            serde_json::json!({ "a": json }).to_string(),
            format!(r#"{{"a":{text}}}"#)
        );
    }

    #[test]
    fn lone_surrogates_become_replacement_characters() {
        for (json, want) in [
            (r#""plain""#, "plain"),
            (r#""a\ud800b""#, "a\u{FFFD}b"),
            (r#""\udc00\ud800""#, "\u{FFFD}\u{FFFD}"),
            (r#""\ud83d\ude00é""#, "😀é"),
            (r#""""#, ""),
        ] {
            assert_eq!(
                serde_json::from_str::<LossyString>(json).unwrap().0,
                want,
                "{json}"
            );
        }

        assert!(serde_json::from_str::<LossyString>("[1]").is_err());
        assert!(serde_json::from_str::<LossyString>("7").is_err());
    }

    #[test]
    fn lone_surrogate_escapes_are_replaced_in_place() {
        for (from, to) in [
            (r#"{"a":"x"}"#, r#"{"a":"x"}"#),
            (r#""\ud83d\ude00""#, r#""\ud83d\ude00""#),
            (r#""\ud83dx\uDE00""#, r#""\ufffdx\ufffd""#),
            (r#""\\ud800""#, r#""\\ud800""#),
            (r#""é\\\ud800\n""#, r#""é\\\ufffd\n""#),
            (r#""\ud8"#, r#""\ud8"#),
            ("\\é\\ud", "\\é\\ud"),
        ] {
            assert_eq!(without_lone_surrogates(from), to);
        }
    }

    #[test]
    fn depth_counts_brackets_outside_strings() {
        let nested = |depth: usize| format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
        assert!(!is_nested_deeper_than(nested(64).as_bytes(), 64));
        assert!(is_nested_deeper_than(nested(65).as_bytes(), 64));
        assert!(!is_nested_deeper_than(
            format!("\"\\\"{}\"", "[".repeat(500)).as_bytes(),
            64
        ));
        assert!(!is_nested_deeper_than(
            "{\"a\":[]}".repeat(200).as_bytes(),
            64
        ));
    }

    #[test]
    fn values_are_one_line_that_every_reader_takes() {
        let json: Json =
            serde_json::from_str("{\n  \"a\\n\": \"\\ud800\",\r\n  \"b\": 1\n}").unwrap();
        assert_eq!(json.as_str(), "{   \"a\\n\": \"\\ufffd\",    \"b\": 1 }");
    }

    #[test]
    fn a_misfit_is_named_but_not_repeated() {
        #[derive(Debug, serde::Deserialize)]
        #[allow(dead_code, reason = "only read")]
        struct Inner {
            name: String,
            list: Vec<u8>,
            #[serde(default)]
            price: crate::base::amount::Amount,
        }

        #[derive(Debug, serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        #[allow(dead_code, reason = "only read")]
        struct Outer {
            inner: Inner,
        }

        for (json, field, message) in [
            (
                r#"{"inner":{"name":7,"list":[]}}"#,
                "inner.name",
                "`inner.name`: expected a string",
            ),
            (
                r#"{"inner":{"name":"a","list":[1,"secret"]}}"#,
                "inner.list[1]",
                "`inner.list[1]`: expected a non-negative integer",
            ),
            (
                r#"{"inner":{"list":[]}}"#,
                "inner.name",
                "`inner.name` is missing",
            ),
            (
                r#"{"inner":"secret"}"#,
                "inner",
                "`inner`: expected an object",
            ),
            (
                r#"{"inner":{"name":"a","list":[],"price":"secret"}}"#,
                "inner.price",
                "`inner.price`: an amount must be a non-negative decimal number such as 1020.50, with at most six decimal places and no comma or currency symbol",
            ),
        ] {
            let refusal = parse_object::<Outer>(json).unwrap_err();
            assert_eq!(
                (refusal.field.as_deref(), refusal.message.as_deref()),
                (Some(field), Some(message))
            );
        }

        let refusal = parse_object::<Outer>(r#"{"secret":1}"#).unwrap_err();
        assert_eq!(refusal.message.as_deref(), Some("has an unknown field"));
        let refusal = parse_object::<Inner>(r#"{"secret":tru"#).unwrap_err();
        assert_eq!(
            (refusal.field, refusal.message.as_deref()),
            (None, Some("not valid JSON"))
        );
    }

    #[test]
    fn poisoned_keys_are_found_at_any_depth() {
        for (json, poisoned) in [
            (r#"{"a":{"b":[{"__proto__":1}]}}"#, true),
            (r#"{"constructor":{}}"#, true),
            (r#"[1E400,{"a":{"\u0070rototype":1}}]"#, true),
            (r#"{"a":{"__proto__":1},"a":1}"#, true),
            (r#"{"a":"__proto__"}"#, false),
            ("[]", false),
        ] {
            assert_eq!(
                has_poisoned_key(&serde_json::from_str(json).unwrap()),
                poisoned,
                "{json}"
            );
        }
    }
}
