//! Merges the deltas of a Chat Completions stream into the fields of one message.

use std::collections::BTreeMap;

use crate::base::json::Json;
use crate::protocol_endpoints::object::Object;

/// The fields in which LiteLLM and OpenRouter send a list of reasoning blocks. Each block arrives
/// in pieces. The pieces must be merged, because a block's signature is valid only for the complete
/// block.
const BLOCK_LIST_FIELDS: &[&str] = &["thinking_blocks", "reasoning_details"];
/// The fields of a block whose text is spread over its pieces.
const BLOCK_TEXT_FIELDS: &[&str] = &["thinking", "text", "summary"];

/// The merged fields of many deltas. Strings and lists are appended, and other values are replaced.
#[derive(Default)]
pub(super) struct MergedDeltas {
    strings: BTreeMap<String, String>,
    lists: BTreeMap<String, Vec<Json>>,
    others: Object,
}

impl MergedDeltas {
    pub fn add(&mut self, delta: &Object) {
        for (name, value) in delta.fields() {
            match value.as_bytes().first() {
                Some(b'"') => self
                    .strings
                    .entry(name.into())
                    .or_default()
                    .push_str(&delta.text(name)),
                Some(b'[') => self
                    .lists
                    .entry(name.into())
                    .or_default()
                    .extend(value.parse::<Vec<Json>>().unwrap_or_default()),
                _ => self.others.set(name, value),
            }
        }
    }

    pub fn into_object(mut self) -> Object {
        for (name, text) in &self.strings {
            self.others.set(name, text);
        }

        for (name, mut list) in self.lists {
            if BLOCK_LIST_FIELDS.contains(&name.as_str()) {
                list = list.chunk_by(is_continued_by).map(merge_block).collect();
            }
            self.others.set(&name, &list);
        }

        self.others
    }
}

fn is_continued_by(piece: &Json, next: &Json) -> bool {
    let piece = Object::from_json(Some(piece));
    let next = Object::from_json(Some(next));
    let is_open = !piece.only(BLOCK_TEXT_FIELDS).is_empty() && piece.text("signature").is_empty();
    is_open && piece.only(&["type", "index"]) == next.only(&["type", "index"])
}

fn merge_block(pieces: &[Json]) -> Json {
    if let [only] = pieces {
        return only.clone();
    }

    let mut texts = MergedDeltas::default();
    let mut block = Object::default();
    for piece in pieces.iter().map(|piece| Object::from_json(Some(piece))) {
        texts.add(&piece.only(BLOCK_TEXT_FIELDS));
        block.update(piece.without(BLOCK_TEXT_FIELDS));
    }

    Json::from_value(&texts.into_object().with_defaults(block))
}
