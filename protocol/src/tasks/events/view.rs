//! The API's responses about a task's external events.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use super::event::{QUERY_HEADER, StoredEvent};
use crate::base::charset;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::bulk::BulkRefusal;

/// An event of a task.
#[derive(Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct TaskEvent {
    /// The event's number within the task, starting at 1. All event names share one sequence.
    pub number: u32,
    pub name: String,
    pub at: Timestamp,
    /// Whether the handler has received the event.
    pub taken: bool,
    /// Whether the event arrived at a callback URL. If so, only the worker's side can see its body and headers.
    pub callback: bool,
    /// The body, if it is valid UTF-8. For an event sent by a client, the body is JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The body in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
    /// The encoding of the body's bytes, if the body is text in another encoding than UTF-8. It is the encoding's name in
    /// the WHATWG Encoding Standard, in lower case.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub charset: Option<String>,
    /// A callback's headers, by their names in lower case.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub headers: Option<Json>,
    /// A callback's query string as it was sent, without the question mark.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query: Option<String>,
}

/// Separates a callback's query string from the headers that it is stored with.
fn split_query(stored: Json) -> (Option<Json>, Option<String>) {
    let mut headers: BTreeMap<String, String> = stored.parse().unwrap_or_default();
    let query = headers.remove(QUERY_HEADER);
    let headers = if query.is_some() {
        Json::from_value(&headers)
    } else {
        stored
    };
    (Some(headers), query)
}

fn content_type(headers: Option<&Json>) -> Option<String> {
    let mut headers: BTreeMap<String, String> = headers?.parse().ok()?;
    headers.remove("content-type")
}

impl TaskEvent {
    /// Builds the view of an event. A callback's content may contain the worker's secrets, so it is
    /// included only if `may_see_callbacks` is set.
    #[must_use]
    pub fn from_stored(event: StoredEvent, may_see_callbacks: bool) -> Self {
        let StoredEvent {
            number,
            name,
            at,
            is_received: is_taken,
            headers,
            body,
        } = event;
        let callback = headers.is_some();
        let is_content_visible = may_see_callbacks || !callback;
        let charset = if callback && is_content_visible {
            charset::stated(&body, content_type(headers.as_ref()).as_deref(), true)
        } else {
            None
        };
        let (text, base64) = match String::from_utf8(body) {
            _ if !is_content_visible => (None, None),
            Ok(text) => (Some(text), None),
            Err(binary) => (None, Some(STANDARD.encode(binary.as_bytes()))),
        };

        let (headers, query) = match headers {
            Some(stored) if is_content_visible => split_query(stored),
            _ => (None, None),
        };

        Self {
            number,
            name,
            at,
            taken: is_taken,
            callback,
            text,
            base64,
            charset,
            headers,
            query,
        }
    }

    /// Builds a preview for people, with the body decoded as text and without headers. The body may
    /// have been cut off in the middle of a character.
    #[must_use]
    pub fn preview(event: StoredEvent, may_see_callbacks: bool) -> Self {
        let content_type = content_type(event.headers.as_ref());
        let encoding = charset::detect(&event.body, content_type.as_deref(), false);
        let body = encoding
            .decode_with_bom_removal(&event.body)
            .0
            .into_owned()
            .into_bytes();

        Self {
            charset: None,
            headers: None,
            query: None,
            ..Self::from_stored(StoredEvent { body, ..event }, may_see_callbacks)
        }
    }
}

/// Confirms that an event was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct EventReceipt {
    /// The task that received the event. If the addressed task was retried, this is the retry.
    pub task_id: TaskId,
    pub number: u32,
    /// True if an event with this key already existed. The existing event is not changed.
    pub existed: bool,
}

/// The result of a bulk request.
#[derive(Debug, Default, Serialize, utoipa::ToSchema)]
pub struct NotifyResult {
    /// The number of tasks that have the event. This includes tasks that received it from an
    /// earlier request with the same key.
    pub tasks: usize,
    pub refused: Vec<BulkRefusal>,
    /// Repeat the request with this cursor until it is null.
    pub cursor: Option<String>,
}
