//! Maps between an MCP tool's arguments and a task's input, for a target that has declared an input
//! schema.
//!
//! Every tool has standard arguments, such as `text`, `conversation` and `task_id`. If the input is
//! an object whose fields do not conflict with the standard arguments, each field becomes an
//! argument of the tool. Otherwise, the whole input is nested in the argument `input`.

use crate::base::json::Json;
use crate::protocol_endpoints::object::{Object, object};

/// The argument that holds the input when the input's fields cannot be top-level arguments.
const NESTED_INPUT_ARGUMENT: &str = "input";
const RESERVED_ARGUMENTS: [&str; 3] = ["conversation", "task_id", super::QUESTION_ARGUMENT];

/// The JSON Schema of a target's input.
pub(super) struct TypedInput(Object);

impl TypedInput {
    pub fn from_schema(schema: &Json) -> Self {
        Self(Object::from_json(Some(schema)))
    }

    pub fn description(&self) -> Option<String> {
        self.0.string("description")
    }

    /// Returns whether the input is an object whose fields do not conflict with the standard
    /// arguments.
    fn is_flat(&self) -> bool {
        let fields = self.0.object("properties");
        let fits_text = !fields.has("text") || fields.object("text").text("type") == "string";
        self.0.text("type") == "object"
            && !fields.is_empty()
            && fits_text
            && !RESERVED_ARGUMENTS.iter().any(|name| fields.has(name))
    }

    /// Returns the tool's schema. It combines the input schema with the standard arguments, such as
    /// `task_id`. If both define the same argument, the input schema's definition is used.
    pub fn tool_schema(&self, standard_arguments: Object) -> Object {
        if self.is_flat() {
            let mut schema = self.0.clone().with(
                "properties",
                &self
                    .0
                    .object("properties")
                    .with_defaults(standard_arguments),
            );

            // Make `text` optional. A client that only wants to wait for a running task passes
            // `task_id` alone. If it had to pass `text` too, the text would be taken as the answer
            // to a question.
            if let Ok(mut required) = schema.json("required").parse::<Vec<String>>() {
                required.retain(|name| name != "text");
                schema.set("required", &required);
            }
            return schema;
        }

        // `$ref` paths start at the root of a schema, so the definitions must stay at the root.
        let root_keywords = ["$schema", "$defs", "definitions"];
        let fields =
            standard_arguments.with(NESTED_INPUT_ARGUMENT, &self.0.without(&root_keywords));
        let mut schema =
            object! { "type": "object", "properties": fields, "required": [NESTED_INPUT_ARGUMENT] };
        schema.update(self.0.only(&root_keywords));
        schema
    }

    /// Extracts the task's input from the arguments of a tool call.
    pub fn extract_input(&self, arguments: &Object) -> Json {
        if !self.is_flat() {
            return arguments.json(NESTED_INPUT_ARGUMENT);
        }

        let has_text = self.0.object("properties").has("text");
        Json::from_value(
            &arguments
                .filter(|name| !RESERVED_ARGUMENTS.contains(&name) && (has_text || name != "text")),
        )
    }
}
