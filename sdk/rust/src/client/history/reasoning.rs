//! Collects the reasoning that a model produced in one reply, so that it can be included in the
//! next request to the model.
//!
//! Providers sign the reasoning and verify the signature, so the reasoning must be sent back
//! unchanged.

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::json::{items, object_or_default, or_default, text, view};
use crate::parts::PartView;

/// The fields in which OpenAI-compatible servers put reasoning, as text or as lists of signed
/// blocks.
const TEXT_FIELDS: [&str; 2] = ["reasoning", "reasoning_content"];
const BLOCK_FIELDS: [&str; 2] = ["reasoning_details", "thinking_blocks"];
const CALL_FIELDS: [&str; 2] = ["extra_content", "provider_specific_fields"];

/// The provider-specific fields of a part.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PartWithExtra {
    #[serde(deserialize_with = "object_or_default")]
    extra: ProviderExtra,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ProviderExtra {
    openai: Value,
    anthropic: Value,
    #[serde(rename = "ai-sdk", deserialize_with = "object_or_default")]
    ai_sdk: AiSdkExtra,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AiSdkExtra {
    #[serde(rename = "providerMetadata", deserialize_with = "or_default")]
    provider_metadata: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct OpenAiExtra<'a> {
    /// The message field that the reasoning came from.
    #[serde(deserialize_with = "or_default")]
    field: &'a str,
}

/// A reasoning part in the AI SDK's format, with the fields that Anthropic needs.
#[derive(Default, Deserialize)]
#[serde(default)]
struct SignedPart<'a> {
    #[serde(deserialize_with = "or_default")]
    text: &'a str,
    #[serde(
        rename = "providerOptions",
        borrow,
        deserialize_with = "object_or_default"
    )]
    provider_options: SignedOptions<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SignedOptions<'a> {
    #[serde(borrow, deserialize_with = "object_or_default")]
    anthropic: AnthropicSignature<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AnthropicSignature<'a> {
    #[serde(deserialize_with = "or_default")]
    signature: &'a str,
    #[serde(rename = "redactedData", deserialize_with = "or_default")]
    redacted_data: &'a str,
}

/// The fields that identify a reasoning block, or one streamed piece of it.
#[derive(Default, Deserialize)]
#[serde(default)]
struct BlockHeader<'a> {
    #[serde(rename = "type")]
    kind: Value,
    index: Value,
    #[serde(deserialize_with = "or_default")]
    signature: &'a str,
}

#[derive(Default)]
pub(super) struct Reasoning {
    /// The reasoning parts, in the AI SDK's format.
    pub parts: Vec<Value>,
    /// The streamed pieces of a message, in OpenAI's format.
    pub deltas: Vec<Value>,
}

impl Reasoning {
    pub fn add(&mut self, part: &Value) {
        let thought = PartView::new(part).text();
        if let Some(options) = provider_options(part) {
            self.parts
                .push(json!({ "type": "reasoning", "text": thought, "providerOptions": options }));
        }

        let extra = view::<PartWithExtra>(part).extra;
        let name = view::<OpenAiExtra<'_>>(&extra.openai).field;
        if TEXT_FIELDS.contains(&name) {
            self.deltas.push(json!({ name: thought }));
        }
    }

    /// Adds the reasoning to an OpenAI message.
    ///
    /// Unsigned reasoning is added only if the message has tool calls. That is because some models
    /// require reasoning in such a message, and some reject it in any other message.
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
            let part: SignedPart<'_> = view(part);
            let signed = part.provider_options.anthropic;
            match (signed.signature, signed.redacted_data) {
                ("", "") => None,
                ("", data) => Some(json!({ "type": "redacted_thinking", "data": data })),
                (signature, _) => Some(
                    json!({ "type": "thinking", "thinking": part.text, "signature": signature }),
                ),
            }
        });
        blocks.chain(self.blocks("thinking_blocks")).collect()
    }

    /// Joins the streamed pieces of each block. A block's signature arrives with its last piece.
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

            let piece_header: BlockHeader<'_> = view(piece);
            let is_continued = |last: &mut Value| {
                let last = &*last;
                let header: BlockHeader<'_> = view(last);
                let is_same_block =
                    header.kind == piece_header.kind && header.index == piece_header.index;
                is_same_block && !text(&last[field]).is_empty() && header.signature.is_empty()
            };
            let Some(mut block) = blocks.pop_if(is_continued) else {
                blocks.push(piece.clone());
                continue;
            };

            // Some servers send the block's whole text again with the signature. Do not append that
            // copy.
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

        // Drop blocks that were cut off before their signature arrived.
        blocks
            .retain(|block| view::<BlockHeader<'_>>(block).kind != "thinking" || is_signed(block));
        blocks
    }
}

fn is_signed(block: &Value) -> bool {
    !view::<BlockHeader<'_>>(block).signature.is_empty()
}

pub(super) fn is_reasoning(delta: &Value) -> bool {
    TEXT_FIELDS
        .iter()
        .chain(&BLOCK_FIELDS)
        .any(|name| !delta[*name].is_null())
}

/// Returns the metadata that providers attached to a part, keyed by provider.
///
/// `itemId` is omitted, because OpenAI rejects an item id unless the neighbouring items are sent
/// too.
pub(super) fn provider_options(part: &Value) -> Option<Value> {
    let extra = view::<PartWithExtra>(part).extra;
    let mut options = extra.ai_sdk.provider_metadata;
    options.entry("anthropic").or_insert(extra.anthropic);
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
    let extra = view::<PartWithExtra>(part).extra;
    for name in CALL_FIELDS {
        if let Some(value) = extra.openai.get(name) {
            call[name] = value.clone();
        }
    }
}
