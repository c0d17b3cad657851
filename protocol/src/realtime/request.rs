//! Parses and validates the frames that realtime clients send.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::DATA_BYTES_MAX;
use super::intervention::{INVALID_DEADLINE, INVALID_OPTIONS, InterventionRequest};
use super::names::{check_channel, check_peer};
use super::namespace::{
    INVALID_GROUP, INVALID_LAST, INVALID_SINCE, INVALID_SLOTS, ReplayStart, SubscribeOptions,
    is_valid_group_name, split_options,
};
use super::problem::Problem;
use crate::base::ids::{InterventionId, MessageId, TaskId};
use crate::base::json::{Json, given, is_nested_deeper_than, parse_object};
use crate::base::lenient_integers;
use crate::base::spelling::suggest_body_field;
use crate::queues::request::SLOTS_MAX;
use crate::tasks::lifecycle::event::{ProgressReport, WorkerAction};
use crate::tasks::lifecycle::job::MESSAGE_RETENTION_MS;

const REQUEST_ID_CHARS_MAX: usize = 128;
/// Maximum length of an `idempotencyKey`.
const KEY_CHARS_MAX: usize = 128;

#[derive(Debug)]
pub struct ParsedRealtimeFrame<'a> {
    /// The client's `requestId` as JSON, which the reply repeats. If the frame has no id, the
    /// server replies only when there is an error.
    pub id: Option<&'a RawValue>,
    pub request: Result<ClientRequest<'a>, Problem>,
}

#[derive(Debug)]
pub enum ClientRequest<'a> {
    Subscribe {
        /// A channel name or pattern.
        channel: String,
        /// Whether messages include their sender's metadata.
        with_metadata: bool,
        options: SubscribeOptions,
    },
    Unsubscribe {
        /// A channel name or pattern.
        channel: String,
    },
    Publish {
        channel: String,
        data: &'a RawValue,
        /// The idempotency key.
        key: Option<String>,
    },
    /// Sends a direct message to a peer.
    Send {
        to: String,
        data: &'a RawValue,
        /// The idempotency key. A repeat is recognised by the key's JSON text.
        key: Option<&'a RawValue>,
    },
    /// Sends a question to a person.
    AskQuestion(Box<InterventionRequest>),
    /// Reads the status of a question.
    GetQuestion(InterventionId),
    /// Answers a question.
    AnswerQuestion {
        id: InterventionId,
        answer: &'a RawValue,
    },
    Ping,
    /// An agent has processed a message from its mailbox.
    Acknowledge(MessageId),
    /// A group member completes, releases or renews a message that it has claimed.
    UpdateDelivery(GroupDeliveryId, WorkerAction),
}

/// Identifies a group member's claim on a message.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct GroupDeliveryId {
    /// The id of the message in its group's work queue.
    pub id: TaskId,
    /// How many times the message has been claimed, starting from 1.
    pub attempt: u32,
}

/// All fields that any type of frame can have. They are kept as raw JSON, so that each invalid
/// field can get its own error.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawRealtimeFrame<'a> {
    #[serde(borrow, default, deserialize_with = "given", rename = "type")]
    kind: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "given")]
    request_id: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "given")]
    channel: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "given")]
    to: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "given")]
    data: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "given")]
    include_sender_metadata: Option<&'a RawValue>,
    #[serde(borrow, default)]
    since: Option<&'a RawValue>,
    #[serde(borrow, default)]
    last: Option<&'a RawValue>,
    #[serde(borrow, default)]
    group: Option<&'a RawValue>,
    #[serde(borrow, default)]
    slots: Option<&'a RawValue>,
    #[serde(borrow, default)]
    delivery: Option<&'a RawValue>,
    #[serde(borrow, default, alias = "delay_ms")]
    delay_ms: Option<&'a RawValue>,
    #[serde(borrow, default, alias = "idempotency_key")]
    idempotency_key: Option<&'a RawValue>,
    #[serde(borrow, default)]
    id: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "given")]
    answer: Option<&'a RawValue>,
}

fn parse_string(value: Option<&RawValue>) -> Option<String> {
    serde_json::from_str(value?.get()).ok()
}

/// Parses a non-negative integer from a JSON number or string.
fn parse_integer(value: Option<&RawValue>, error: Problem) -> Result<Option<u64>, Problem> {
    value
        .map(|value| lenient_integers::parse(value.get().trim_matches('"').trim()).ok_or(error))
        .transpose()
}

const INVALID_KEY: Problem =
    Problem::Invalid("`idempotencyKey` must be a string of 1 to 128 characters.");
const INVALID_DELAY: Problem =
    Problem::Invalid("`delayMs` (or `delay_ms`) must be a non-negative integer.");
const MISSPELT_OPTION: Problem = Problem::Invalid(
    "An option is misspelt. `subscribe` has `since`, `last`, `group`, `slots` and `includeSenderMetadata`.",
);
const INVALID_MESSAGE_ID: Problem =
    Problem::Invalid("`id` must be the id of a mailbox message that you received.");
const INVALID_DELIVERY: Problem = Problem::Invalid(
    "`delivery` is invalid. Copy this field unchanged from the message that you received.",
);

/// Validates an idempotency key.
pub fn check_key(key: &str) -> Result<(), Problem> {
    if (1..=KEY_CHARS_MAX).contains(&key.chars().count()) {
        Ok(())
    } else {
        Err(INVALID_KEY)
    }
}

fn parse_options(fields: &RawRealtimeFrame<'_>) -> Result<SubscribeOptions, Problem> {
    let since = parse_integer(fields.since, INVALID_SINCE)?;
    let last = parse_integer(fields.last, INVALID_LAST)?;
    let group = fields
        .group
        .map(|group| parse_string(Some(group)).filter(|group| is_valid_group_name(group)));
    let slots = parse_integer(fields.slots, INVALID_SLOTS)?
        .map(|slots| usize::try_from(slots).unwrap_or(usize::MAX));
    let has_group_in_name = || {
        parse_string(fields.channel).is_some_and(|name| {
            split_options(&name)
                .is_some_and(|(_, options)| options.is_ok_and(|options| options.group.is_some()))
        })
    };

    let lacks_group = || group.is_none() && !has_group_in_name();
    if slots.is_some_and(|slots| slots > SLOTS_MAX || lacks_group()) {
        return Err(INVALID_SLOTS);
    }

    Ok(SubscribeOptions {
        slots,
        from: since
            .map(ReplayStart::Since)
            .or_else(|| last.map(ReplayStart::Last)),
        group: group.map(|group| group.ok_or(INVALID_GROUP)).transpose()?,
    })
}

/// Other products' clients send fields of their own, so only a name that resembles an option is rejected.
fn has_misspelt_option(frame: &str) -> bool {
    let options = ["group", "includeSenderMetadata", "last", "since", "slots"];
    let sent: BTreeMap<String, &RawValue> = serde_json::from_str(frame).unwrap_or_default();
    sent.keys().any(|name| {
        !options.contains(&name.as_str()) && suggest_body_field(name, options.into_iter()).is_some()
    })
}

fn parse_question(frame: &str) -> Result<InterventionRequest, Problem> {
    parse_object(frame).map_err(|refusal| match refusal.field.as_deref() {
        Some("to") => Problem::Invalid("`to` must be the id of the peer that should answer."),
        Some("from") => Problem::Invalid("`from` must be a string."),
        Some("question") => Problem::Invalid("The `question` field is missing."),
        Some("options") => INVALID_OPTIONS,
        Some("deadline_ms" | "deadlineMs") => INVALID_DEADLINE,
        Some("idempotency_key" | "idempotencyKey") => INVALID_KEY,
        _ => Problem::InvalidRequest,
    })
}

fn parse_question_id(id: Option<&RawValue>) -> Result<InterventionId, Problem> {
    parse_string(id)
        .and_then(|id| id.parse().ok())
        .ok_or(Problem::NoQuestion)
}

fn parse_idempotency_key(value: Option<&RawValue>) -> Result<Option<String>, Problem> {
    let Some(value) = value else { return Ok(None) };
    let key = parse_string(Some(value)).ok_or(INVALID_KEY)?;
    check_key(&key).map(|()| Some(key))
}

#[must_use]
pub fn parse(frame: &str, depth_max: usize) -> ParsedRealtimeFrame<'_> {
    let malformed = ParsedRealtimeFrame {
        id: None,
        request: Err(Problem::MalformedMessage),
    };
    if is_nested_deeper_than(frame.as_bytes(), depth_max) {
        return malformed;
    }
    let Ok(fields) = serde_json::from_str::<RawRealtimeFrame<'_>>(frame) else {
        return malformed;
    };

    let id = fields.request_id.filter(|id| id.get() != "null");
    let is_id = |id: &RawValue| {
        parse_string(Some(id))
            .is_some_and(|id| (1..=REQUEST_ID_CHARS_MAX).contains(&id.chars().count()))
    };
    if id.is_some_and(|id| !is_id(id)) {
        return malformed;
    }

    ParsedRealtimeFrame {
        id,
        request: parse_request(frame, &fields),
    }
}

fn parse_request<'a>(
    frame: &str,
    fields: &RawRealtimeFrame<'a>,
) -> Result<ClientRequest<'a>, Problem> {
    let channel = || parse_string(fields.channel).ok_or(Problem::InvalidChannel);
    let valid_channel = || {
        let channel = channel()?;
        check_channel(&channel).map(|()| channel)
    };
    let data = || {
        let data = fields.data.ok_or(Problem::MissingData)?;
        check_data(data.get()).map(|()| data)
    };

    let settle = |action| {
        let delivery = fields
            .delivery
            .and_then(|delivery| parse_object(delivery.get()).ok());
        delivery
            .map(|delivery| ClientRequest::UpdateDelivery(delivery, action))
            .ok_or(INVALID_DELIVERY)
    };

    let kind = parse_string(fields.kind).ok_or(Problem::MalformedMessage)?;
    match kind.as_str() {
        "subscribe" if has_misspelt_option(frame) => Err(MISSPELT_OPTION),
        "subscribe" => Ok(ClientRequest::Subscribe {
            channel: valid_channel()?,
            with_metadata: fields
                .include_sender_metadata
                .is_some_and(|value| value.get() == "true"),
            options: parse_options(fields)?,
        }),
        "unsubscribe" => Ok(ClientRequest::Unsubscribe {
            channel: channel()?,
        }),
        "publish" => Ok(ClientRequest::Publish {
            channel: valid_channel()?,
            data: data()?,
            key: parse_idempotency_key(fields.idempotency_key)?,
        }),
        "send" => {
            let to = parse_string(fields.to).ok_or(Problem::InvalidPeerId)?;
            check_peer(&to)?;
            Ok(ClientRequest::Send {
                to,
                data: data()?,
                key: fields.idempotency_key,
            })
        }
        "done" => settle(WorkerAction::Complete(Json::null())),
        "renew" => settle(WorkerAction::Renew(ProgressReport::default())),
        "release" => {
            let delay_ms = parse_integer(fields.delay_ms, INVALID_DELAY)?.map(|ms| {
                i64::try_from(ms)
                    .unwrap_or(i64::MAX)
                    .min(MESSAGE_RETENTION_MS)
            });
            settle(WorkerAction::Release {
                delay_ms,
                message: None,
            })
        }
        "acknowledge" => parse_string(fields.id)
            .and_then(|id| id.parse().ok())
            .map(ClientRequest::Acknowledge)
            .ok_or(INVALID_MESSAGE_ID),
        "ping" => Ok(ClientRequest::Ping),
        "intervention" if fields.id.is_some() => {
            parse_question_id(fields.id).map(ClientRequest::GetQuestion)
        }
        "intervention" => {
            parse_question(frame).map(|question| ClientRequest::AskQuestion(Box::new(question)))
        }
        "intervention_reply" => {
            let id = parse_question_id(fields.id)?;
            fields
                .answer
                .map(|answer| ClientRequest::AnswerQuestion { id, answer })
                .ok_or(Problem::MissingData)
        }
        _ => Err(Problem::UnknownType),
    }
}

/// Checks the size of a message's data.
pub fn check_data(json: &str) -> Result<(), Problem> {
    if data_bytes(json) > DATA_BYTES_MAX {
        Err(Problem::DataTooLarge)
    } else {
        Ok(())
    }
}

/// Returns the size of a JSON value for the data limit. A `\u` escape counts as the character that
/// it encodes.
#[must_use]
pub fn data_bytes(json: &str) -> usize {
    let mut bytes = json.len();
    if bytes <= DATA_BYTES_MAX {
        return bytes;
    }

    let text = json.as_bytes();
    let mut offset = 0;
    while let Some(found) = memchr::memchr(b'\\', &text[offset..]) {
        offset += found;
        let is_unicode_escape = text.get(offset + 1) == Some(&b'u');
        let code_unit = match text.get(offset + 2..offset + 6) {
            Some(digits) if is_unicode_escape => std::str::from_utf8(digits)
                .ok()
                .and_then(|digits| u16::from_str_radix(digits, 16).ok()),
            _ => None,
        };

        // Subtract the difference between the six bytes of the escape and the character's size.
        bytes -= match code_unit {
            // A surrogate is half of a four-byte character.
            Some(0xD800..=0xDFFF) => 4,
            Some(0x80..=0x7FF) => 4,
            Some(0x800..) => 3,
            // An escaped ASCII character, such as a control character, counts with its full length.
            _ => 0,
        };
        offset += if code_unit.is_some() { 6 } else { 2 };
    }

    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(frame: &str) -> Option<Problem> {
        parse(frame, 64).request.err()
    }

    #[test]
    fn each_mistake_has_its_code() {
        for (frame, want) in [
            ("", Some(Problem::MalformedMessage)),
            ("[]", Some(Problem::MalformedMessage)),
            ("{}", Some(Problem::MalformedMessage)),
            (r#"{"type":7}"#, Some(Problem::MalformedMessage)),
            (r#"{"type":"presence"}"#, Some(Problem::UnknownType)),
            (r#"{"type":"ping"}"#, None),
            (
                r#"{"type":"ping","requestId":""}"#,
                Some(Problem::MalformedMessage),
            ),
            (r#"{"type":"ping","requestId":null}"#, None),
            (r#"{"type":"subscribe"}"#, Some(Problem::InvalidChannel)),
            (
                r#"{"type":"subscribe","channel":""}"#,
                Some(Problem::InvalidChannel),
            ),
            (
                r#"{"type":"subscribe","channel":"_internal/x"}"#,
                Some(Problem::ChannelReserved),
            ),
            (
                r#"{"type":"subscribe","channel":"a","includeSenderMetadata":true}"#,
                None,
            ),
            (
                r#"{"type":"subscribe","channel":"a","since":null,"last":10,"group":"b"}"#,
                None,
            ),
            (
                r#"{"type":"subscribe","channel":"a","since":-1}"#,
                Some(Problem::InvalidRequest),
            ),
            (
                r#"{"type":"subscribe","channel":"a","since":1.5}"#,
                Some(Problem::InvalidRequest),
            ),
            (r#"{"type":"subscribe","channel":"a","since":"12"}"#, None),
            (
                r#"{"type":"subscribe","channel":"a","requestId":"1","trace":1}"#,
                None,
            ),
            (
                r#"{"type":"subscribe","channel":"a","groups":"b"}"#,
                Some(MISSPELT_OPTION),
            ),
            (
                r#"{"type":"subscribe","channel":"a","group":""}"#,
                Some(Problem::InvalidRequest),
            ),
            (
                r#"{"type":"subscribe","channel":"a","group":7}"#,
                Some(Problem::InvalidRequest),
            ),
            (
                r#"{"type":"publish","channel":"a","data":1,"idempotencyKey":"k"}"#,
                None,
            ),
            (
                r#"{"type":"publish","channel":"a","data":1,"idempotencyKey":""}"#,
                Some(Problem::InvalidRequest),
            ),
            (
                r#"{"type":"intervention","to":"a","question":"?","deadline_ms":1}"#,
                None,
            ),
            (
                r#"{"type":"intervention","to":"a","question":"?"}"#,
                Some(Problem::InvalidRequest),
            ),
            (
                r#"{"type":"intervention","id":"x"}"#,
                Some(Problem::NoQuestion),
            ),
            (
                r#"{"type":"intervention_reply","answer":1}"#,
                Some(Problem::NoQuestion),
            ),
            (
                r#"{"type":"intervention_reply","id":"01010101-0101-0101-0101-010101010101"}"#,
                Some(Problem::MissingData),
            ),
            (
                r#"{"type":"publish","channel":"a"}"#,
                Some(Problem::MissingData),
            ),
            (r#"{"type":"publish","channel":"a","data":null}"#, None),
            (r#"{"type":"send","data":1}"#, Some(Problem::InvalidPeerId)),
            (
                r#"{"type":"send","to":"\u0007","data":1}"#,
                Some(Problem::InvalidPeerId),
            ),
            (r#"{"type":"send","to":"\u00e9","data":1}"#, None),
            (r#"{"type":"send","to":"a","data":1,"more":2}"#, None),
        ] {
            assert_eq!(
                problem(frame).map(Problem::code),
                want.map(Problem::code),
                "{frame}"
            );
        }

        assert_eq!(
            problem(&format!("{}1{}", "[".repeat(99), "]".repeat(99))),
            Some(Problem::MalformedMessage)
        );
        let request = parse(r#"{ "requestId" : "a\"b", "type":"nothing"}"#, 64);
        assert_eq!(request.id.map(RawValue::get), Some(r#""a\"b""#));
    }

    #[test]
    fn data_is_measured_as_it_is_read() {
        let publish = |data: &str| {
            problem(&format!(
                r#"{{"type":"publish","channel":"a","data":"{data}"}}"#
            ))
        };
        let fitting = DATA_BYTES_MAX - 2;
        assert_eq!(publish(&"a".repeat(fitting)), None);
        assert_eq!(
            publish(&"a".repeat(fitting + 1)),
            Some(Problem::DataTooLarge)
        );

        for (written, bytes) in [(r"\u00e9", 2), (r"\u20ac", 3), (r"\ud83d\ude00", 4)] {
            assert_eq!(publish(&written.repeat(fitting / bytes)), None, "{written}");
            assert_eq!(
                publish(&written.repeat(fitting / bytes + 1)),
                Some(Problem::DataTooLarge),
                "{written}"
            );
        }

        assert_eq!(
            publish(&r"\\u00e9".repeat(fitting / 7 + 1)),
            Some(Problem::DataTooLarge)
        );
    }
}
