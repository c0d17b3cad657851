//! Translates the sources that a model cites between protocols.
//!
//! A citation is stored unchanged in a `raw` part, in the format of the protocol that delivered it.
//! That part comes after the text that the citation belongs to.

use super::ai_sdk::AI_SDK;
use super::object::{Object, object};
use super::openai::OPENAI;
use super::responses::RESPONSES;
use crate::streams::part::StreamPart;

pub(super) const URL_CITATION: &str = "url_citation";

/// Returns the citations in a part, formatted as annotations of the Responses API.
pub(super) fn citations_in(part: &StreamPart) -> Vec<Object> {
    if let Some(event) = OPENAI.raw_event(part) {
        let annotations = event.object("delta").objects("annotations");
        return annotations
            .iter()
            .filter_map(|annotation| url_citation(&annotation.object(URL_CITATION)))
            .collect();
    }

    let event = RESPONSES
        .raw_event(part)
        .or_else(|| AI_SDK.raw_event(part))
        .unwrap_or_default();
    let citation = match &*event.kind() {
        URL_CITATION | "source-url" => url_citation(&event),
        "file_citation" | "container_file_citation" | "file_path" => Some(event.clone()),
        _ => None,
    };
    citation.into_iter().collect()
}

/// Builds a URL citation with defaults, because strict clients require a title and both indexes.
fn url_citation(source: &Object) -> Option<Object> {
    let url = source.string("url")?;
    let defaults = object! { "type": URL_CITATION, "url": url, "title": url, "start_index": 0, "end_index": 0 };
    Some(
        source
            .only(&["title", "start_index", "end_index"])
            .with_defaults(defaults),
    )
}

/// Adds `preceding_chars` to a citation's character indexes. This is needed when the cited text is
/// appended to a message that already has that many characters.
pub(super) fn shift_citation(mut citation: Object, preceding_chars: usize) -> Object {
    for field in ["start_index", "end_index", "index"] {
        let index = citation.json(field).parse::<usize>().ok();
        citation.set(
            field,
            &index.map(|index| index.saturating_add(preceding_chars)),
        );
    }
    citation
}
