//! Reads what a person has typed as the answer to a task's question, in a terminal or in the
//! console.

use muster_protocol::base::schema_input::{self, ScalarSchema};
use serde_json::{Value, json};

/// Parses a line as the answer to a question. Returns `None` if the line is not a valid answer. The
/// line stays plain text unless the question's kind or schema requires another type.
#[must_use]
pub fn read_answer(question: &Value, line: &str) -> Option<Value> {
    let schema = &question["schema"];
    if line.is_empty() {
        return question.get("default").cloned();
    }

    if question["kind"] == "approval" {
        return schema_input::parse_for_schema(&json!({ "type": "boolean" }), line);
    }

    if schema.is_null() && question["kind"] == "input" {
        return Some(line.into());
    }
    match ScalarSchema::of(schema) {
        Some(scalar) => scalar.parse(line),
        None => schema_input::parse_for_schema(schema, line),
    }
}
