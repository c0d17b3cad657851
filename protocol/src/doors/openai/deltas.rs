//! Merges the deltas of a Chat Completions stream into the fields of one message.

use std::collections::BTreeMap;

use crate::base::json::Json;
use crate::doors::object::Object;

/// The reasoning lists of LiteLLM and OpenRouter, whose blocks arrive in pieces. The pieces must be
/// merged, because a signature is valid only for a complete block.
const BLOCKS: &[&str] = &["thinking_blocks", "reasoning_details"];
/// The fields of a block whose text is spread over its pieces.
const TEXTS: &[&str] = &["thinking", "text", "summary"];

/// The merged fields of many deltas. Strings and lists are appended, and other values are replaced.
#[derive(Default)]
pub(super) struct Joined {
    strings: BTreeMap<String, String>,
    lists: BTreeMap<String, Vec<Json>>,
    others: Object,
}

impl Joined {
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
            if BLOCKS.contains(&name.as_str()) {
                list = list.chunk_by(is_continued_by).map(whole_block).collect();
            }
            self.others.set(&name, &list);
        }

        self.others
    }
}

fn is_continued_by(piece: &Json, next: &Json) -> bool {
    let piece = Object::of(Some(piece));
    let next = Object::of(Some(next));
    let is_open = !piece.only(TEXTS).is_empty() && piece.text("signature").is_empty();
    is_open && piece.only(&["type", "index"]) == next.only(&["type", "index"])
}

fn whole_block(pieces: &[Json]) -> Json {
    if let [only] = pieces {
        return only.clone();
    }

    let mut texts = Joined::default();
    let mut block = Object::default();
    for piece in pieces.iter().map(|piece| Object::of(Some(piece))) {
        texts.add(&piece.only(TEXTS));
        block.update(piece.without(TEXTS));
    }

    Json::of(&texts.into_object().or(block))
}
