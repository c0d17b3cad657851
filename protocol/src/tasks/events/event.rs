//! An external event for a task, and the requests that send one. An event comes from the task's
//! client, from an HTTP request to the task's callback URL, or from the server itself when a
//! negotiation or vote changes.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::{Limits, check_document};
use crate::tasks::record::tags::Tags;

/// The prefix of the events that report a change to a *deal*, which is a negotiation or a vote. The
/// deal's id follows the prefix. Only the server may send these events.
pub const DEAL_PREFIX: &str = "muster:deal:";
const NAME_CHARS_MAX: usize = 128;
/// The maximum number of event names that a task can wait for. The number is limited because the
/// names are stored with the task.
const AWAITED_NAMES_MAX: usize = 1_000;

/// The headers that are not stored with a callback. Each of these headers either applies to only
/// one network hop, or is meant for this server (such as `cookie`).
const DROPPED_HEADERS: [&str; 11] = [
    "connection",
    "cookie",
    "expect",
    "http2-settings",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The headers in which well-known webhook senders put a delivery id. The id stays the same when
/// the sender retries, so it can be used to detect duplicates.
const DELIVERY_ID_HEADERS: [&str; 8] = [
    "webhook-id",
    "svix-id",
    "x-github-delivery",
    "x-shopify-webhook-id",
    "x-amz-sns-message-id",
    "x-atlassian-webhook-identifier",
    "linear-delivery",
    "twitch-eventsub-message-id",
];

/// A callback's query string is stored among the callback's headers, under this name.
pub(super) const QUERY_HEADER: &str = "muster-callback-query";

/// The hash of an event's idempotency key.
pub type EventKey = [u8; 16];

/// The names of the events that a task waits for. Each name maps to the number of the last such
/// event that the worker has seen. An event with a higher number is new to the worker.
pub type AwaitedEvents = BTreeMap<String, u32>;

pub fn check_name(name: &str, field: &'static str) -> Result<(), Refusal> {
    let is_plain = !name.contains(char::is_control) && name == name.trim();
    if is_plain && (1..=NAME_CHARS_MAX).contains(&name.chars().count()) {
        return Ok(());
    }
    let message = format!(
        "an event name must have 1 to {NAME_CHARS_MAX} characters, without control characters or \
         leading or trailing spaces"
    );
    Err(Refusal::field(ErrorCode::InvalidPayload, field, message))
}

/// Checks the name of an event that a client or a callback sends.
pub fn check_external_name(name: &str) -> Result<(), Refusal> {
    if name.starts_with(DEAL_PREFIX) {
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "name",
            format!(
                "must not start with `{DEAL_PREFIX}`, which is reserved for Muster's own events"
            ),
        ));
    }
    check_name(name, "name")
}

pub fn check_awaited(awaited: &AwaitedEvents) -> Result<(), Refusal> {
    if awaited.len() > AWAITED_NAMES_MAX {
        let message = format!("must have at most {AWAITED_NAMES_MAX} names");
        return Err(Refusal::field(ErrorCode::InvalidPayload, "events", message));
    }
    awaited
        .keys()
        .try_for_each(|name| check_name(name, "events"))
}

/// An event that has not been stored yet. It may be addressed to many tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent {
    pub name: String,
    pub key: Option<EventKey>,
    /// A client's JSON, or the bytes that came to a callback URL.
    pub body: Vec<u8>,
    /// The request's headers as a JSON object of strings. It is `None` for an event from a client.
    pub headers: Option<Json>,
    /// The tags to which the event was sent, if it was not sent to one task.
    pub tags: Option<Tags>,
}

/// Hashes an idempotency key together with the event's source and name. Equal keys therefore do not
/// collide if one comes from a callback and the other from the task's client, or if their events
/// have different names.
fn hash_idempotency_key(source: &[u8], name: &str, key: Option<&str>) -> Option<EventKey> {
    let name = derive_id(&[name.as_bytes()]);
    key.filter(|key| !key.is_empty())
        .map(|key| derive_id(&[source, &name, key.as_bytes()]))
}

fn delivery_id(headers: &BTreeMap<String, String>) -> Option<&String> {
    DELIVERY_ID_HEADERS
        .into_iter()
        .find_map(|header| headers.get(header).filter(|id| !id.is_empty()))
}

impl NewEvent {
    /// Creates an event from a task's client.
    pub fn from_client(
        name: String,
        body: Option<Json>,
        key: Option<&str>,
        limits: &Limits,
    ) -> Result<Self, Refusal> {
        check_external_name(&name)?;
        let body = body.unwrap_or_else(Json::null);
        check_document(&body, "body", limit!(limits, task_event_bytes_max))?;
        Ok(Self {
            key: hash_idempotency_key(b"sent", &name, key),
            name,
            body: body.as_bytes().to_vec(),
            headers: None,
            tags: None,
        })
    }

    /// Creates the event that reports a change to a negotiation or a vote.
    ///
    /// If the task's client and the worker have different owners, the client must not see this
    /// event's body. The server already hides the body of a callback in that case, and it treats
    /// every event that has `headers` as a callback. So this event is given an empty set of
    /// headers.
    #[must_use]
    pub fn from_deal_change(deal_id: [u8; 16], revision: u64, result: Option<&Json>) -> Self {
        let name = format!("{DEAL_PREFIX}{}", uuid::Uuid::from_bytes(deal_id));
        let key = if result.is_some() {
            "end".to_owned()
        } else {
            revision.to_string()
        };
        let key = hash_idempotency_key(b"deal", &name, Some(&key));

        Self {
            name,
            key,
            body: result.map_or(&b"{}"[..], Json::as_bytes).to_vec(),
            headers: Some(Json::empty_object()),
            tags: None,
        }
    }

    /// Returns whether the event reports a change to a negotiation or a vote.
    #[must_use]
    pub fn is_from_deal(&self) -> bool {
        self.name.starts_with(DEAL_PREFIX)
    }

    /// Returns whether a repeat of the event may have another body. That is so for the server's own
    /// events, and for a service's webhook that has a delivery id.
    pub(super) fn may_change_when_repeated(&self) -> bool {
        let headers = self.headers.as_ref().and_then(|json| json.parse().ok());
        self.is_from_deal() || delivery_id(&headers.unwrap_or_default()).is_some()
    }

    /// Creates an event from a request to a callback URL. The header names must be in lower case.
    pub fn from_callback(
        name: String,
        request: CallbackRequest,
        limits: &Limits,
    ) -> Result<Self, Refusal> {
        let CallbackRequest {
            body,
            headers,
            query,
            key,
        } = request;

        let mut stored_headers: BTreeMap<String, String> = BTreeMap::new();
        for (header, value) in headers {
            if header != QUERY_HEADER && !DROPPED_HEADERS.contains(&header.as_str()) {
                stored_headers
                    .entry(header)
                    .and_modify(|joined| *joined = format!("{joined}, {value}"))
                    .or_insert(value);
            }
        }

        if !query.is_empty() {
            stored_headers.insert(QUERY_HEADER.into(), query);
        }

        // The sender's own delivery id takes precedence, because a proxy may add a different
        // `Idempotency-Key` to each retry.
        let key = delivery_id(&stored_headers).or(key.as_ref());
        let key = hash_idempotency_key(b"callback", &name, key.map(String::as_str));

        let event = Self {
            name,
            key,
            body,
            headers: Some(Json::from_value(&stored_headers)),
            tags: None,
        };

        let limit = limit!(limits, task_event_bytes_max);
        if event.bytes() > limit.value {
            return Err(limit.refusal(ErrorCode::PayloadTooLarge));
        }
        Ok(event)
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        self.body.len()
            + self
                .headers
                .as_ref()
                .map_or(0, |headers| headers.as_bytes().len())
    }
}

/// An HTTP request to a task's callback URL.
#[derive(Default)]
pub struct CallbackRequest {
    pub body: Vec<u8>,
    pub headers: Vec<(String, String)>,
    /// The query string, without the question mark.
    pub query: String,
    /// The `Idempotency-Key` header.
    pub key: Option<String>,
}

/// An event that is stored for a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEvent {
    /// The event's number within the task, starting at 1. All event names share one sequence.
    pub number: u32,
    pub name: String,
    pub at: Timestamp,
    /// Whether the handler has received the event.
    pub is_received: bool,
    pub headers: Option<Json>,
    pub body: Vec<u8>,
}

/// An event for one task.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct EventRequest {
    pub name: String,
    /// Any JSON.
    pub body: Option<Json>,
    /// Deduplicates events that have the same name and key. You can use `Idempotency-Key` instead.
    pub key: Option<String>,
}

/// An event for all tasks that have the specified tags.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct NotifyRequest {
    /// The tags that a task must have. You can also use `capability`, `user` and `conversation`.
    pub tags: Tags,
    pub name: String,
    /// Any JSON.
    pub body: Option<Json>,
    /// Deduplicates events that have the same name and key. You can use `Idempotency-Key` instead.
    pub key: Option<String>,
    /// The `cursor` from the previous response.
    pub cursor: Option<String>,
}

impl NotifyRequest {
    pub fn check_tags(&self) -> Result<(), Refusal> {
        if self.tags.is_empty() {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "tags",
                "is empty, which would send the event to all tasks. Specify at least one tag",
            ));
        }
        self.tags.check_filter("tags")
    }
}

/// Asks for a task's callback URL.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct CallbackUrlRequest {
    /// The event name under which requests to the URL are delivered.
    pub name: String,
}
