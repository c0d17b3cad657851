//! The signed reasoning of one reply. Providers check it, so it goes back as it came.

use serde_json::{Map, Value, json};

use crate::client::{items, text};

/// Where servers of OpenAI's protocol put reasoning: as text, and as lists of signed blocks.
const TEXT_FIELDS: [&str; 2] = ["reasoning", "reasoning_content"];
const BLOCK_FIELDS: [&str; 2] = ["reasoning_details", "thinking_blocks"];
const CALL_FIELDS: [&str; 2] = ["extra_content", "provider_specific_fields"];

#[derive(Default)]
pub(super) struct Reasoning {
    /// In the AI SDK's form.
    pub parts: Vec<Value>,
    /// Pieces of a message in OpenAI's form.
    pub deltas: Vec<Value>,
}

impl Reasoning {
    pub fn add(&mut self, part: &Value) {
        let thought = text(&part["text"]);
        if let Some(options) = provider_options(part) {
            self.parts
                .push(json!({ "type": "reasoning", "text": thought, "providerOptions": options }));
        }
        let name = text(&part["extra"]["openai"]["field"]);
        if TEXT_FIELDS.contains(&name) {
            self.deltas.push(json!({ name: thought }));
        }
    }

    /// Some models need unsigned reasoning back beside their calls, and others refuse it elsewhere.
    pub fn add_to_openai(&self, message: &mut Value, has_calls: bool) {
        for name in BLOCK_FIELDS {
            let blocks = self.blocks(name);
            if !blocks.is_empty() {
                message[name] = blocks.into();
            }
        }

        for name in TEXT_FIELDS {
            let joined: String = self.deltas.iter().map(|delta| text(&delta[name])).collect();
            if has_calls && !joined.is_empty() {
                message[name] = joined.into();
            }
        }
    }

    pub fn anthropic(&self) -> Vec<Value> {
        let blocks = self.parts.iter().filter_map(|part| {
            let signed = &part["providerOptions"]["anthropic"];
            match (text(&signed["signature"]), text(&signed["redactedData"])) {
                ("", "") => None,
                ("", data) => Some(json!({ "type": "redacted_thinking", "data": data })),
                (signature, _) => Some(
                    json!({ "type": "thinking", "thinking": part["text"], "signature": signature }),
                ),
            }
        });
        blocks.chain(self.blocks("thinking_blocks")).collect()
    }

    /// Joins the pieces in which a stream has sent each block. The signature comes with the last.
    fn blocks(&self, name: &str) -> Vec<Value> {
        let field = if name == "thinking_blocks" {
            "thinking"
        } else {
            "text"
        };
        let mut blocks: Vec<Value> = Vec::new();
        for piece in self.deltas.iter().flat_map(|delta| items(&delta[name])) {
            let Some(fields) = piece.as_object() else {
                continue;
            };

            let is_continued = |last: &mut Value| {
                let last = &*last;
                let is_same = last["type"] == piece["type"] && last["index"] == piece["index"];
                is_same && !text(&last[field]).is_empty() && !is_signed(last)
            };
            let Some(mut block) = blocks.pop_if(is_continued) else {
                blocks.push(piece.clone());
                continue;
            };

            // Some servers repeat the whole text beside its signature.
            let is_repeat = is_signed(piece) && piece[field] == block[field];
            let joined = [
                text(&block[field]),
                if is_repeat { "" } else { text(&piece[field]) },
            ]
            .concat();

            for (key, value) in fields {
                block[key.as_str()] = value.clone();
            }

            block[field] = joined.into();
            blocks.push(block);
        }

        // A stop may have come before the signature.
        blocks.retain(|block| block["type"] != "thinking" || is_signed(block));
        blocks
    }
}

fn is_signed(block: &Value) -> bool {
    !text(&block["signature"]).is_empty()
}

pub(super) fn is_reasoning(delta: &Value) -> bool {
    TEXT_FIELDS
        .iter()
        .chain(&BLOCK_FIELDS)
        .any(|name| !delta[*name].is_null())
}

/// What providers have attached to a part, by provider.
///
/// An `itemId` is left out: OpenAI refuses one without the items that stood around it.
pub(super) fn provider_options(part: &Value) -> Option<Value> {
    let extra = &part["extra"];
    let mut options: Map<String, Value> = extra["ai-sdk"]["providerMetadata"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    options
        .entry("anthropic")
        .or_insert_with(|| extra["anthropic"].clone());
    options.retain(|_, fields| {
        fields.as_object_mut().is_some_and(|fields| {
            fields.remove("itemId");
            !fields.is_empty()
        })
    });

    if options.is_empty() {
        None
    } else {
        Some(Value::Object(options))
    }
}

pub(super) fn add_openai_signature(call: &mut Value, part: &Value) {
    for name in CALL_FIELDS {
        if let Some(value) = part["extra"]["openai"].get(name) {
            call[name] = value.clone();
        }
    }
}
