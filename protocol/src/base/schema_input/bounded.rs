//! Reduces a JSON Schema to the part that `jsonschema` can check in bounded time and memory.
//!
//! The crate has no such bound. A schema of under a kilobyte keeps it busy for minutes, with nested
//! `unevaluatedProperties` or with a pattern that ignores case. So it gets a copy that has no
//! references, and only as many keywords as the size of the value allows. Whatever is *omitted* from
//! the copy makes it accept more values, never fewer. The copy says what it lacks, so that the caller
//! can reject a schema or a value that cannot be checked completely.
//!
//! The *subjects* of a subschema are the parts of the value to which it may apply.

use jsonschema::{PatternOptions, Validator, draft202012};
use serde_json::{Map, Value, json};

use crate::base::spelling::suggest_name;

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
const UNSUPPORTED: [&str; 9] = [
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

/// The most common of the other keywords that restrict a value.
const APPLICATORS: [&str; 7] = [
    "additionalProperties",
    "allOf",
    "anyOf",
    "items",
    "oneOf",
    "pattern",
    "properties",
];

const DEPTH_MAX: usize = 32;
/// How many unknown names of a schema are compared with the keywords.
const SPELLING_CHECKS_MAX: usize = 1_000;
/// The limit on the size of the copy in bytes, multiplied by the [`weight`] of the value.
const WORK_MAX: usize = 8 * 1024 * 1024;
const COPY_BYTES_MIN: usize = 256;
const COPY_BYTES_MAX: usize = 128 * 1024;
/// What each keyword and each subschema adds to the size of the copy, besides its text.
const ENTRY_BYTES: usize = 64;
const TEXT_BYTES_PER_WEIGHT: usize = 64;

const PATTERNS_MAX: usize = 32;
/// The limit on the bytes of text that all patterns together are matched against.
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

/// Returns the bytes that a pattern may be matched against: a text, or the names of an object's fields.
fn text_bytes(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::Object(fields) => fields.keys().map(String::len).sum(),
        _ => 0,
    }
}

/// Returns the items of an array, or the values of an object.
fn members(value: &Value) -> Vec<&Value> {
    match value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(fields) => fields.values().collect(),
        _ => Vec::new(),
    }
}

/// The reasons why a copy lacks parts of its schema.
#[derive(Default)]
pub(super) struct CopyGaps {
    /// A keyword whose value is invalid.
    pub invalid_keyword: Option<&'static str>,
    /// A keyword that cannot be checked, whatever the value is.
    pub unsupported_keyword: Option<&'static str>,
    /// A keyword of which the schema has a misspelling.
    pub misspelt_keyword: Option<&'static str>,
    /// Whether the copy has reached a limit on its size, its depth or its patterns.
    pub is_cut_short: bool,
}

pub(super) struct BoundedSchema {
    pub schema: Value,
    pub gaps: CopyGaps,
}

impl BoundedSchema {
    /// Copies the parts of a schema that apply to a value.
    pub fn for_value(root: &Value, value: &Value) -> Self {
        let bytes_max = (WORK_MAX / weight(value)).clamp(COPY_BYTES_MIN, COPY_BYTES_MAX);
        Self::new(root, Some(vec![value]), bytes_max)
    }

    /// Returns the gaps that even the copy for a small value may have.
    pub fn gaps_of(root: &Value) -> CopyGaps {
        Self::new(root, None, COPY_BYTES_MAX).gaps
    }

    fn new<'a>(root: &'a Value, subjects: Option<Vec<&'a Value>>, bytes_max: usize) -> Self {
        let mut copier = SchemaCopier {
            root,
            subjects,
            value_depth: 0,
            bytes_left: bytes_max,
            patterns_left: PATTERNS_MAX,
            matched_bytes_left: MATCHED_BYTES_MAX,
            spelling_checks_left: SPELLING_CHECKS_MAX,
            open_references: Vec::new(),
            omissions: 0,
            gaps: CopyGaps::default(),
        };

        Self {
            schema: copier.copy(root, 0),
            gaps: copier.gaps,
        }
    }
}

struct SchemaCopier<'a> {
    root: &'a Value,
    /// The subjects of the subschema that is being copied, or `None` if there is no value yet.
    subjects: Option<Vec<&'a Value>>,
    /// How deep the subjects are in the value.
    value_depth: usize,
    /// Once this is zero, everything else is omitted. So a keyword such as `items` is never copied
    /// without the earlier keyword that limits its reach.
    bytes_left: usize,
    patterns_left: usize,
    matched_bytes_left: usize,
    spelling_checks_left: usize,
    /// The references whose targets are being copied, each with its `value_depth`.
    open_references: Vec<(&'a str, usize)>,
    omissions: usize,
    gaps: CopyGaps,
}

impl<'a> SchemaCopier<'a> {
    fn copy(&mut self, schema: &'a Value, depth: usize) -> Value {
        if schema.is_boolean() {
            return schema.clone();
        }
        if self.subjects.as_ref().is_some_and(Vec::is_empty) {
            return Value::Bool(true);
        }
        if depth == DEPTH_MAX || self.bytes_left == 0 {
            self.cut_short();
            return Value::Bool(true);
        }

        for keyword in UNSUPPORTED {
            if schema.get(keyword).is_some() {
                self.omit_unsupported(keyword);
            }
        }
        if self.subjects.is_none() {
            self.check_spelling(schema);
        }
        // `format` only annotates a value, but authors also use it to tell alternatives apart.
        self.omissions += usize::from(schema.get("format").is_some());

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

    /// JSON Schema ignores unknown names, so `maximun` would restrict nothing.
    fn check_spelling(&mut self, schema: &Value) {
        let keywords = ASSERTIONS.into_iter().chain(APPLICATORS);
        let names = schema.as_object().into_iter().flat_map(Map::keys);
        for name in names.take(self.spelling_checks_left) {
            let is_extension = name.starts_with("x-") || name.starts_with('$');
            if is_extension || keywords.clone().any(|keyword| keyword == name) {
                continue;
            }

            self.spelling_checks_left -= 1;
            if let Some(keyword) = suggest_name(name, keywords.clone()) {
                self.gaps.misspelt_keyword.get_or_insert(keyword);
            }
        }
    }

    /// Adds to the size of the copy. Returns `false` if that is not allowed.
    fn spend(&mut self, bytes: usize) -> bool {
        let is_allowed = bytes <= self.bytes_left;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        if !is_allowed {
            self.cut_short();
        }
        is_allowed
    }

    fn cut_short(&mut self) {
        self.omissions += 1;
        self.gaps.is_cut_short = true;
    }

    fn omit_unsupported(&mut self, keyword: &'static str) {
        self.omissions += 1;
        self.gaps.unsupported_keyword.get_or_insert(keyword);
    }

    /// Runs `copy` for the members that `select` finds in each subject.
    fn for_members<T>(
        &mut self,
        select: impl Fn(&'a Value) -> Vec<&'a Value>,
        copy: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let outer_subjects = self.subjects.take();
        self.subjects = outer_subjects
            .as_ref()
            .map(|subjects| subjects.iter().copied().flat_map(select).collect());

        self.value_depth += 1;
        let copied = copy(self);
        self.value_depth -= 1;
        self.subjects = outer_subjects;
        copied
    }

    fn omit_invalid<T>(&mut self, keyword: &'static str) -> Option<T> {
        self.omissions += 1;
        self.gaps.invalid_keyword.get_or_insert(keyword);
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
            self.omit_unsupported(keyword);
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

        self.admit_pattern(pattern, "pattern").then_some(pattern)
    }

    /// Returns whether the subjects can be matched against a pattern of `keyword`.
    fn admit_pattern(&mut self, pattern: &str, keyword: &'static str) -> bool {
        let subjects = self.subjects.iter().flatten().copied();
        let matched_bytes: usize = subjects.map(text_bytes).sum();
        if self.patterns_left == 0 || matched_bytes > self.matched_bytes_left {
            self.cut_short();
            return false;
        }
        self.patterns_left -= 1;
        self.matched_bytes_left -= matched_bytes;

        let is_supported = pattern.len() <= PATTERN_BYTES_MAX
            && !may_set_flag(pattern)
            && compile(&json!({ "pattern": pattern })).is_some();
        if !is_supported {
            self.omit_unsupported(keyword);
        }
        is_supported
    }

    /// Copies the keywords that apply to the fields of an object or the items of an array.
    fn member_schemas(&mut self, schema: &'a Value, depth: usize) -> Value {
        let mut copy = Map::new();
        if let Some(properties) = self.properties(schema, depth) {
            copy.insert("properties".into(), properties);
        }
        if let Some(properties) = self.pattern_properties(schema, depth) {
            copy.insert("patternProperties".into(), properties);
        }
        if let Some(names) = self.subschema(schema, "propertyNames", depth) {
            copy.insert("propertyNames".into(), names);
        }
        if schema.get("prefixItems").is_some()
            && let Some(items) = self.for_members(members, |copier| {
                copier.subschema_list(schema, "prefixItems", depth)
            })
        {
            copy.insert("prefixItems".into(), items.into());
        }

        // These keywords would be too strict without the omitted ones beside them. Up to draft 7,
        // a list in `items` describes a tuple.
        let has_all_patterns =
            schema.get("patternProperties").is_none() || copy.contains_key("patternProperties");
        let keywords = [
            ("additionalProperties", has_all_patterns),
            ("contains", schema.get("minContains").is_none()),
            ("items", !schema["items"].is_array()),
        ];
        for (keyword, is_checked) in keywords {
            if schema.get(keyword).is_none() {
                continue;
            }
            if !is_checked {
                self.omit_unsupported(keyword);
            } else if let Some(subschema) =
                self.for_members(members, |copier| copier.subschema(schema, keyword, depth))
            {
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

        // An omission can make the alternatives of `oneOf` overlap.
        let earlier_omissions = self.omissions;
        if let Some(alternatives) = self.subschema_list(schema, "oneOf", depth) {
            let is_complete = self.omissions == earlier_omissions;
            let keyword = if is_complete { "oneOf" } else { "anyOf" };
            parts.push(json!({ keyword: alternatives }));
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
        let is_endless = self
            .open_references
            .contains(&(reference, self.value_depth));
        let Some(target) = target.filter(|_| !is_endless) else {
            self.omit_unsupported("$ref");
            return None;
        };

        // A recursion ends where the value ends. Without a value, one copy of the target is enough.
        let mut open_references = self.open_references.iter();
        if self.subjects.is_none() && open_references.any(|(open, _)| *open == reference) {
            return None;
        }

        self.open_references.push((reference, self.value_depth));
        let copy = self.copy(target, depth);
        self.open_references.pop();
        Some(copy)
    }

    fn properties(&mut self, schema: &'a Value, depth: usize) -> Option<Value> {
        let mut copies = Map::new();
        for (name, property) in self.subschema_map(schema, "properties")? {
            let field = |subject: &'a Value| Vec::from_iter(subject.get(name));
            let copy = self.for_members(field, |copier| copier.copy(property, depth));
            copies.insert(name.clone(), copy);
        }
        Some(copies.into())
    }

    fn pattern_properties(&mut self, schema: &'a Value, depth: usize) -> Option<Value> {
        let mut copies = Map::new();
        for (pattern, property) in self.subschema_map(schema, "patternProperties")? {
            if !self.admit_pattern(pattern, "patternProperties") {
                return None;
            }
            let copy = self.for_members(members, |copier| copier.copy(property, depth));
            copies.insert(pattern.clone(), copy);
        }
        Some(copies.into())
    }

    /// Returns the value of a keyword that maps names to subschemas.
    fn subschema_map(
        &mut self,
        schema: &'a Value,
        keyword: &'static str,
    ) -> Option<&'a Map<String, Value>> {
        let subschemas = schema.get(keyword)?.as_object();
        let names = subschemas.into_iter().flat_map(Map::keys);
        if !self.spend(names.map(|name| ENTRY_BYTES + name.len()).sum()) {
            return None;
        }
        subschemas
            .filter(|all| all.values().all(is_schema))
            .or_else(|| self.omit_invalid(keyword))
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
        let copy = self.subschema(schema, keyword, depth)?;
        if self.omissions > earlier_omissions {
            self.omit_unsupported(keyword);
            return None;
        }
        Some(copy)
    }
}

fn is_schema(value: &Value) -> bool {
    value.is_object() || value.is_boolean()
}
