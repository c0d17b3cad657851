//! The sources that a model cites. A citation is a `raw` part of the protocol that it came in, and
//! follows its text.

use super::ai_sdk::AI_SDK;
use super::object::{Object, object};
use super::openai::OPENAI;
use super::responses::RESPONSES;
use crate::streams::part::Part;

pub(super) const URL_CITATION: &str = "url_citation";

/// The citations in a part, as annotations of the Responses API.
pub(super) fn citations_in(part: &Part) -> Vec<Object> {
    if let Some(event) = OPENAI.event(part) {
        let annotations = event.object("delta").objects("annotations");
        return annotations
            .iter()
            .filter_map(|annotation| url_citation(&annotation.object(URL_CITATION)))
            .collect();
    }

    let event = RESPONSES
        .event(part)
        .or_else(|| AI_SDK.event(part))
        .unwrap_or_default();
    let citation = match &*event.kind() {
        URL_CITATION | "source-url" => url_citation(&event),
        "file_citation" | "container_file_citation" | "file_path" => Some(event.clone()),
        _ => None,
    };
    citation.into_iter().collect()
}

/// Strict clients require a title and both indexes.
fn url_citation(source: &Object) -> Option<Object> {
    let url = source.string("url")?;
    let defaults = object! { "type": URL_CITATION, "url": url, "title": url, "start_index": 0, "end_index": 0 };
    Some(
        source
            .only(&["title", "start_index", "end_index"])
            .or(defaults),
    )
}

/// Moves a citation's indexes, for a message in which `chars` characters precede the cited text.
pub(super) fn shifted(mut citation: Object, chars: usize) -> Object {
    for field in ["start_index", "end_index", "index"] {
        let index = citation.json(field).parse::<usize>().ok();
        citation.set(field, &index.map(|index| index.saturating_add(chars)));
    }
    citation
}
