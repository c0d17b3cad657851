//! Reduces a JSON Schema to the part that `jsonschema` can check in bounded time and memory.
//!
//! The crate has no such bound. A schema of under a kilobyte keeps it busy for minutes, with nested
//! `unevaluatedProperties` or with a pattern that ignores case. So it gets a copy that has no
//! references, and only as many keywords as the size of the value allows. Whatever is *omitted* from
//! the copy makes it accept more values, never fewer.

use jsonschema::{PatternOptions, Validator, draft202012};
use serde_json::{Map, Value, json};

/// The keywords that check a value without applying another schema. `pattern` has its own limits.
const ASSERTIONS: [&str; 17] = [
    "type",
    "enum",
    "const",
    "required",
    "minimum",
    "maximum",
    "exclusiveMinimum",
    "exclusiveMaximum",
    "multipleOf",
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "uniqueItems",
    "minProperties",
    "maxProperties",
    "dependentRequired",
];
/// The keywords that restrict a value, but are never checked.
const ALWAYS_OMITTED: [&str; 11] = [
    "format",
    "patternProperties",
    "unevaluatedProperties",
    "unevaluatedItems",
    "additionalItems",
    "minContains",
    "maxContains",
    "dependencies",
    "dependentSchemas",
    "$dynamicRef",
    "$recursiveRef",
];

const DEPTH_MAX: usize = 32;
/// The limit on the size of the copy in bytes, multiplied by the [`weight`] of the value.
const WORK_MAX: usize = 8 * 1024 * 1024;
const COPY_BYTES_MIN: usize = 256;
const COPY_BYTES_MAX: usize = 128 * 1024;
/// What each keyword and each subschema adds to the size of the copy, besides its text.
const ENTRY_BYTES: usize = 64;
const TEXT_BYTES_PER_WEIGHT: usize = 64;

const PATTERNS_MAX: usize = 8;
/// The limit on the number of patterns, multiplied by the bytes of the value.
const MATCHED_BYTES_MAX: usize = 4 * 1024;
const PATTERN_BYTES_MAX: usize = 512;
const COMPILED_PATTERN_BYTES_MAX: usize = 64 * 1024;

/// Compiles a schema with the linear-time engine for patterns, which has no lookaround.
pub(super) fn compile(schema: &Value) -> Option<Validator> {
    let patterns = PatternOptions::regex()
        .size_limit(COMPILED_PATTERN_BYTES_MAX)
        .dfa_size_limit(COMPILED_PATTERN_BYTES_MAX);
    let options = draft202012::options().with_pattern_options(patterns);
    options.offline().build(schema).ok()
}

/// Returns the number of values in a document, in which a long text counts several times.
fn weight(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(weight).sum(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, field)| name.len() / TEXT_BYTES_PER_WEIGHT + weight(field))
            .sum(),
        scalar => scalar.to_string().len() / TEXT_BYTES_PER_WEIGHT,
    }
}

/// Returns whether a pattern may set a flag, as `(?i)` does.
fn may_set_flag(pattern: &str) -> bool {
    let mut groups = pattern.split("(?").skip(1);
    groups.any(|group| group.starts_with(|first: char| first.is_ascii_alphabetic() || first == '-'))
}

pub(super) struct BoundedSchema {
    pub schema: Value,
    /// A keyword that was omitted because its value is invalid.
    pub invalid_keyword: Option<&'static str>,
}

impl BoundedSchema {
    pub fn for_value(root: &Value, value: &Value) -> Self {
        let patterns_max = match value {
            Value::Null | Value::Bool(_) | Value::Number(_) => 0,
            _ => (MATCHED_BYTES_MAX / value.to_string().len()).min(PATTERNS_MAX),
        };
        let mut copier = SchemaCopier {
            root,
            bytes_left: (WORK_MAX / weight(value)).clamp(COPY_BYTES_MIN, COPY_BYTES_MAX),
            patterns_left: patterns_max,
            open_references: Vec::new(),
            omissions: 0,
            invalid_keyword: None,
        };

        Self {
            schema: copier.copy(root, 0),
            invalid_keyword: copier.invalid_keyword,
        }
    }
}

struct SchemaCopier<'a> {
    root: &'a Value,
    /// Once this is zero, everything else is omitted. So a keyword such as `items` is never copied
    /// without the earlier keyword that limits its reach.
    bytes_left: usize,
    patterns_left: usize,
    /// The references whose targets are being copied. A recursive reference is omitted.
    open_references: Vec<&'a str>,
    omissions: usize,
    invalid_keyword: Option<&'static str>,
}

impl<'a> SchemaCopier<'a> {
    fn copy(&mut self, schema: &'a Value, depth: usize) -> Value {
        if schema.is_boolean() {
            return schema.clone();
        }
        if depth == DEPTH_MAX || self.bytes_left == 0 {
            self.omissions += 1;
            return Value::Bool(true);
        }

        let has_omitted_keyword = ALWAYS_OMITTED.iter().any(|name| schema.get(name).is_some());
        self.omissions += usize::from(has_omitted_keyword);

        let mut parts = vec![self.assertions(schema)];
        parts.push(self.member_schemas(schema, depth + 1));
        parts.extend(self.combined_schemas(schema, depth + 1));
        parts.extend(self.referenced_schema(schema, depth + 1));

        // OpenAPI and Gemini allow null in this way.
        if schema["nullable"] == true {
            json!({ "anyOf": [{ "type": "null" }, { "allOf": parts }] })
        } else {
            json!({ "allOf": parts })
        }
    }

    /// Adds to the size of the copy. Returns `false` if that is not allowed.
    fn spend(&mut self, bytes: usize) -> bool {
        let is_allowed = bytes <= self.bytes_left;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.omissions += usize::from(!is_allowed);
        is_allowed
    }

    fn omit_invalid<T>(&mut self, keyword: &'static str) -> Option<T> {
        self.omissions += 1;
        self.invalid_keyword.get_or_insert(keyword);
        None
    }

    fn assertions(&mut self, schema: &Value) -> Value {
        let mut copy = Map::new();
        for keyword in ASSERTIONS {
            if let Some(value) = self.assertion(schema, keyword) {
                copy.insert(keyword.into(), value);
            }
        }
        if let Some(pattern) = self.pattern(schema) {
            copy.insert("pattern".into(), pattern.into());
        }
        copy.into()
    }

    fn assertion(&mut self, schema: &Value, keyword: &'static str) -> Option<Value> {
        let value = schema.get(keyword)?;
        // In draft 4, these keywords are booleans that modify `minimum` and `maximum`.
        if keyword.starts_with("exclusive") && value.is_boolean() {
            self.omissions += 1;
            return None;
        }
        if !self.spend(ENTRY_BYTES + value.to_string().len()) {
            return None;
        }
        if !draft202012::meta::is_valid(&json!({ keyword: value })) {
            return self.omit_invalid(keyword);
        }
        Some(value.clone())
    }

    fn pattern<'s>(&mut self, schema: &'s Value) -> Option<&'s str> {
        let Some(pattern) = schema.get("pattern")?.as_str() else {
            return self.omit_invalid("pattern");
        };

        let is_checked = self.patterns_left > 0
            && pattern.len() <= PATTERN_BYTES_MAX
            && !may_set_flag(pattern)
            && compile(&json!({ "pattern": pattern })).is_some();
        self.patterns_left = self.patterns_left.saturating_sub(1);
        self.omissions += usize::from(!is_checked);
        is_checked.then_some(pattern)
    }

    /// Copies the keywords that apply to the fields of an object or the items of an array.
    fn member_schemas(&mut self, schema: &'a Value, depth: usize) -> Value {
        let mut copy = Map::new();
        if let Some(properties) = self.properties(schema, depth) {
            copy.insert("properties".into(), properties);
        }
        if let Some(items) = self.subschema_list(schema, "prefixItems", depth) {
            copy.insert("prefixItems".into(), items.into());
        }

        // These keywords would be too strict without the omitted ones beside them. Up to draft 7,
        // a list in `items` describes a tuple.
        let keywords = [
            (
                "additionalProperties",
                schema.get("patternProperties").is_none(),
            ),
            ("contains", schema.get("minContains").is_none()),
            ("items", !schema["items"].is_array()),
            ("propertyNames", true),
        ];
        for (keyword, is_checked) in keywords {
            if !is_checked {
                self.omissions += 1;
            } else if let Some(subschema) = self.subschema(schema, keyword, depth) {
                copy.insert(keyword.into(), subschema);
            }
        }
        copy.into()
    }

    /// Returns the further schemas that the value itself must match.
    fn combined_schemas(&mut self, schema: &'a Value, depth: usize) -> Vec<Value> {
        let mut parts = self
            .subschema_list(schema, "allOf", depth)
            .unwrap_or_default();
        if let Some(alternatives) = self.subschema_list(schema, "anyOf", depth) {
            parts.push(json!({ "anyOf": alternatives }));
        }
        // Generators use `oneOf` for alternatives that overlap, and an omission can make them overlap.
        if let Some(alternatives) = self.subschema_list(schema, "oneOf", depth) {
            self.omissions += 1;
            parts.push(json!({ "anyOf": alternatives }));
        }

        if let Some(forbidden) = self.complete_subschema(schema, "not", depth) {
            parts.push(json!({ "not": forbidden }));
        }
        if let Some(condition) = self.complete_subschema(schema, "if", depth) {
            let then = self.subschema(schema, "then", depth).unwrap_or(true.into());
            let otherwise = self.subschema(schema, "else", depth).unwrap_or(true.into());
            parts.push(json!({ "if": condition, "then": then, "else": otherwise }));
        }
        parts
    }

    /// Follows a reference within the document. Nothing is ever fetched.
    fn referenced_schema(&mut self, schema: &'a Value, depth: usize) -> Option<Value> {
        let Some(reference) = schema.get("$ref")?.as_str() else {
            return self.omit_invalid("$ref");
        };
        if !self.spend(ENTRY_BYTES + reference.len()) {
            return None;
        }

        let target = reference
            .strip_prefix('#')
            .and_then(|path| self.root.pointer(path));
        let Some(target) = target.filter(|_| !self.open_references.contains(&reference)) else {
            self.omissions += 1;
            return None;
        };

        self.open_references.push(reference);
        let copy = self.copy(target, depth);
        self.open_references.pop();
        Some(copy)
    }

    fn properties(&mut self, schema: &'a Value, depth: usize) -> Option<Value> {
        let properties = schema.get("properties")?.as_object();
        let names = properties.into_iter().flat_map(Map::keys);
        if !self.spend(names.map(|name| ENTRY_BYTES + name.len()).sum()) {
            return None;
        }
        let Some(properties) = properties.filter(|all| all.values().all(is_schema)) else {
            return self.omit_invalid("properties");
        };

        let copies = properties
            .iter()
            .map(|(name, property)| (name.clone(), self.copy(property, depth)));
        Some(Value::Object(copies.collect()))
    }

    fn subschema_list(
        &mut self,
        schema: &'a Value,
        keyword: &'static str,
        depth: usize,
    ) -> Option<Vec<Value>> {
        let list = schema.get(keyword)?.as_array();
        if !self.spend(ENTRY_BYTES * list.map_or(1, Vec::len)) {
            return None;
        }
        let Some(list) = list.filter(|list| !list.is_empty() && list.iter().all(is_schema)) else {
            return self.omit_invalid(keyword);
        };
        Some(list.iter().map(|item| self.copy(item, depth)).collect())
    }

    fn subschema(
        &mut self,
        schema: &'a Value,
        keyword: &'static str,
        depth: usize,
    ) -> Option<Value> {
        let subschema = schema.get(keyword)?;
        if !is_schema(subschema) {
            return self.omit_invalid(keyword);
        }
        self.spend(ENTRY_BYTES).then(|| self.copy(subschema, depth))
    }

    /// Like [`Self::subschema`], for a keyword whose subschema may make a value invalid by matching
    /// it. The copy is useless if anything was omitted from it.
    fn complete_subschema(
        &mut self,
        schema: &'a Value,
        keyword: &'static str,
        depth: usize,
    ) -> Option<Value> {
        let earlier_omissions = self.omissions;
        self.subschema(schema, keyword, depth)
            .filter(|_| self.omissions == earlier_omissions)
    }
}

fn is_schema(value: &Value) -> bool {
    value.is_object() || value.is_boolean()
}
