//! The arguments of a tool whose target has declared the schema of its input.

use crate::base::json::Json;
use crate::doors::object::{Object, object};

/// The argument that holds an input whose fields cannot be the tool's own.
const NESTED: &str = "input";
const OF_DOOR: [&str; 2] = ["conversation", "task_id"];

pub(super) struct TypedInput(Object);

impl TypedInput {
    pub fn of(schema: &Json) -> Self {
        Self(Object::of(Some(schema)))
    }

    pub fn description(&self) -> Option<String> {
        self.0.string("description")
    }

    /// Whether the input is an object whose fields can stand beside the door's arguments.
    fn is_flat(&self) -> bool {
        let fields = self.0.object("properties");
        let fits_text = !fields.has("text") || fields.object("text").text("type") == "string";
        self.0.text("type") == "object"
            && !fields.is_empty()
            && fits_text
            && !OF_DOOR.iter().any(|name| fields.has(name))
    }

    /// The tool's schema, with those of the door's arguments that the input does not describe
    /// itself.
    pub fn schema_with(&self, of_door: Object) -> Object {
        if self.is_flat() {
            let mut schema = self
                .0
                .clone()
                .with("properties", &self.0.object("properties").or(of_door));
            // Beside `task_id`, `text` answers a question. A client that only waits must be able to
            // omit it.
            if let Ok(mut required) = schema.json("required").parse::<Vec<String>>() {
                required.retain(|name| name != "text");
                schema.set("required", &required);
            }
            return schema;
        }

        // References begin at the root.
        let of_root = ["$schema", "$defs", "definitions"];
        let fields = of_door.with(NESTED, &self.0.without(&of_root));
        let mut schema = object! { "type": "object", "properties": fields, "required": [NESTED] };
        schema.update(self.0.only(&of_root));
        schema
    }

    /// The input among a call's arguments.
    pub fn input_in(&self, sent: &Object) -> Json {
        if !self.is_flat() {
            return sent.json(NESTED);
        }
        let has_text = self.0.object("properties").has("text");
        Json::of(&sent.filter(|name| !OF_DOOR.contains(&name) && (has_text || name != "text")))
    }
}
