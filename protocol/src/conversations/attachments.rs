//! Finds the attached files in the input of a conversation turn. The files are the `file` parts of
//! the turn's message and of its context.

use memchr::memmem;
use serde::Deserialize;

use super::request::TurnMessage;
use super::view::TurnView;
use crate::base::json::Json;
use crate::files::text::InlineText;
use crate::streams::part::{PartKind, StreamPart};

/// The format in which to return stored files that were sent inline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = FileForm)]
pub enum InlineFileFormat {
    /// As the `data:` URLs that were sent.
    #[default]
    Inline,
    /// As references.
    Reference,
}

/// A turn's message and context. Each is parsed only if it contains a file.
pub struct Attachments {
    message: Option<TurnMessage<StreamPart>>,
    context: Option<Vec<TurnMessage<StreamPart>>>,
}

fn if_contains_files(document: Option<&Json>) -> Option<&Json> {
    document.filter(|document| memmem::find(document.as_bytes(), br#"{"type":"file""#).is_some())
}

impl Attachments {
    /// Parses the documents. They must be in the stored format, in which each part begins with its
    /// `type` field.
    #[must_use]
    pub fn parse(message: Option<&Json>, context: Option<&Json>) -> Self {
        Self {
            message: if_contains_files(message).and_then(|message| message.parse().ok()),
            context: if_contains_files(context).and_then(|context| context.parse().ok()),
        }
    }

    /// Returns the file parts, starting with those of the newest message.
    pub fn file_parts(&mut self) -> Vec<&mut StreamPart> {
        let messages = self
            .message
            .iter_mut()
            .chain(self.context.iter_mut().flatten().rev());
        messages
            .flat_map(|message| &mut message.parts)
            .filter(|part| part.kind == PartKind::File)
            .collect()
    }

    /// Writes the parsed documents back, including any changes to their parts.
    pub fn write_to(self, message: &mut Option<Json>, context: &mut Option<Json>) {
        *message = self
            .message
            .as_ref()
            .map(Json::from_value)
            .or(message.take());
        *context = self
            .context
            .as_ref()
            .map(Json::from_value)
            .or(context.take());
    }
}

/// Returns whether the turn's message, context or output has a `file` part.
#[must_use]
pub fn has_files(turn: &TurnView) -> bool {
    [&turn.message, &turn.context, &turn.parts]
        .into_iter()
        .any(|document| if_contains_files(document.as_ref()).is_some())
}

/// Sets `charset` on each inline file of the turn that is text in another encoding than UTF-8, and
/// removes that field from the turn's other files.
pub fn state_charsets(turn: &mut TurnView) {
    let mut attachments = Attachments::parse(turn.message.as_ref(), turn.context.as_ref());
    for part in attachments.file_parts() {
        state_charset(part);
    }
    attachments.write_to(&mut turn.message, &mut turn.context);

    let output = if_contains_files(turn.parts.as_ref());
    if let Some(mut parts) = output.and_then(|parts| parts.parse::<Vec<StreamPart>>().ok()) {
        for part in parts.iter_mut().filter(|part| part.kind == PartKind::File) {
            state_charset(part);
        }
        turn.parts = Some(Json::from_value(&parts));
    }
}

fn state_charset(part: &mut StreamPart) {
    let url = part.string("url").unwrap_or_default();
    let media_type = part.string("media_type").unwrap_or_default();
    match InlineText::parse(&url, &media_type).and_then(|text| text.charset()) {
        Some(charset) => part.set("charset", &charset),
        None => part.remove("charset"),
    }
}
