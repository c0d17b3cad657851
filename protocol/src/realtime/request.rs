//! Parses and validates the frames that realtime clients send.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::DATA_BYTES_MAX;
use super::intervention::{INVALID_DEADLINE, INVALID_OPTIONS, Question};
use super::names::{check_channel, check_peer};
use super::namespace::{
    INVALID_GROUP, INVALID_LAST, INVALID_SINCE, INVALID_SLOTS, Start, SubscribeOptions, is_group,
    split_options,
};
use super::problem::Problem;
use crate::base::ids::{InterventionId, TaskId};
use crate::base::json::{Json, deeper_than, given, read_object};
use crate::base::whole_numbers;
use crate::queues::request::SLOTS_MAX;
use crate::tasks::lifecycle::event::{Act, Report};
use crate::tasks::lifecycle::job::MESSAGE_KEPT_MS;

const REQUEST_ID_CHARS_MAX: usize = 128;
/// Maximum length of an `idempotencyKey`.
const KEY_CHARS_MAX: usize = 128;

#[derive(Debug)]
pub struct Request<'a> {
    /// The `requestId` to echo, as JSON. Without one, only errors get a reply.
    pub id: Option<&'a RawValue>,
    pub asked: Result<ClientRequest<'a>, Problem>,
}

#[derive(Debug)]
pub enum ClientRequest<'a> {
    Subscribe {
        /// A channel name or pattern.
        channel: String,
        /// Whether messages include their sender's metadata.
        with_metadata: bool,
        wishes: SubscribeOptions,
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
    },
    /// Sends a question to a person.
    Ask(Box<Question>),
    /// Reads the status of a question.
    Look(InterventionId),
    /// Answers a question.
    Answer {
        id: InterventionId,
        answer: &'a RawValue,
    },
    Ping,
    /// A group member completes, releases or renews a message that it has claimed.
    Settle(Delivery, Act),
}

/// Identifies a group member's claim on a message.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Delivery {
    /// The id of the message in its group's work queue.
    pub id: TaskId,
    /// How many times the message has been claimed, starting from 1.
    pub attempt: u32,
}

/// All fields that any type of frame can have. They are kept as raw JSON, so that each invalid
/// field can get its own error.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope<'a> {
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
    #[serde(borrow, default)]
    idempotency_key: Option<&'a RawValue>,
    #[serde(borrow, default)]
    id: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "given")]
    answer: Option<&'a RawValue>,
}

fn text(value: Option<&RawValue>) -> Option<String> {
    serde_json::from_str(value?.get()).ok()
}

/// Parses a non-negative integer from a JSON number or string.
fn number(value: Option<&RawValue>, error: Problem) -> Result<Option<u64>, Problem> {
    value
        .map(|value| whole_numbers::parse(value.get().trim_matches('"').trim()).ok_or(error))
        .transpose()
}

const INVALID_KEY: Problem =
    Problem::Invalid("`idempotencyKey` must be a string of 1 to 128 characters.");
const INVALID_DELAY: Problem =
    Problem::Invalid("`delayMs` (or `delay_ms`) must be a non-negative integer.");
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

fn wishes(fields: &Envelope<'_>) -> Result<SubscribeOptions, Problem> {
    let since = number(fields.since, INVALID_SINCE)?;
    let last = number(fields.last, INVALID_LAST)?;
    let group = fields
        .group
        .map(|group| text(Some(group)).filter(|group| is_group(group)));
    let slots = number(fields.slots, INVALID_SLOTS)?
        .map(|slots| usize::try_from(slots).unwrap_or(usize::MAX));
    let has_group_in_name = || {
        text(fields.channel).is_some_and(|name| {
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
        from: since.map(Start::Since).or_else(|| last.map(Start::Last)),
        group: group.map(|group| group.ok_or(INVALID_GROUP)).transpose()?,
    })
}

fn question(frame: &str) -> Result<Question, Problem> {
    read_object(frame).map_err(|refusal| match refusal.field.as_deref() {
        Some("to") => Problem::Invalid("`to` must be the id of the peer that should answer."),
        Some("from") => Problem::Invalid("`from` must be a string."),
        Some("question") => Problem::Invalid("The `question` field is missing."),
        Some("options") => INVALID_OPTIONS,
        Some("deadline_ms" | "deadlineMs") => INVALID_DEADLINE,
        Some("idempotency_key" | "idempotencyKey") => INVALID_KEY,
        _ => Problem::InvalidRequest,
    })
}

fn intervention(id: Option<&RawValue>) -> Result<InterventionId, Problem> {
    text(id)
        .and_then(|id| id.parse().ok())
        .ok_or(Problem::NoQuestion)
}

fn key(value: Option<&RawValue>) -> Result<Option<String>, Problem> {
    let Some(value) = value else { return Ok(None) };
    let key = text(Some(value)).ok_or(INVALID_KEY)?;
    check_key(&key).map(|()| Some(key))
}

#[must_use]
pub fn read(frame: &str, depth_max: usize) -> Request<'_> {
    let malformed = Request {
        id: None,
        asked: Err(Problem::MalformedMessage),
    };
    if deeper_than(frame.as_bytes(), depth_max) {
        return malformed;
    }
    let Ok(fields) = serde_json::from_str::<Envelope<'_>>(frame) else {
        return malformed;
    };

    let id = fields.request_id.filter(|id| id.get() != "null");
    let is_id = |id: &RawValue| {
        text(Some(id)).is_some_and(|id| (1..=REQUEST_ID_CHARS_MAX).contains(&id.chars().count()))
    };
    if id.is_some_and(|id| !is_id(id)) {
        return malformed;
    }

    Request {
        id,
        asked: asked(frame, &fields),
    }
}

fn asked<'a>(frame: &str, fields: &Envelope<'a>) -> Result<ClientRequest<'a>, Problem> {
    let channel = || text(fields.channel).ok_or(Problem::InvalidChannel);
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
            .and_then(|delivery| read_object(delivery.get()).ok());
        delivery
            .map(|delivery| ClientRequest::Settle(delivery, action))
            .ok_or(INVALID_DELIVERY)
    };

    let kind = text(fields.kind).ok_or(Problem::MalformedMessage)?;
    match kind.as_str() {
        "subscribe" => Ok(ClientRequest::Subscribe {
            channel: valid_channel()?,
            with_metadata: fields
                .include_sender_metadata
                .is_some_and(|value| value.get() == "true"),
            wishes: wishes(fields)?,
        }),
        "unsubscribe" => Ok(ClientRequest::Unsubscribe {
            channel: channel()?,
        }),
        "publish" => Ok(ClientRequest::Publish {
            channel: valid_channel()?,
            data: data()?,
            key: key(fields.idempotency_key)?,
        }),
        "send" => {
            let to = text(fields.to).ok_or(Problem::InvalidPeerId)?;
            check_peer(&to)?;
            Ok(ClientRequest::Send { to, data: data()? })
        }
        "done" => settle(Act::Complete(Json::null())),
        "renew" => settle(Act::Renew(Report::default())),
        "release" => {
            let delay_ms = number(fields.delay_ms, INVALID_DELAY)?
                .map(|ms| i64::try_from(ms).unwrap_or(i64::MAX).min(MESSAGE_KEPT_MS));
            settle(Act::Release {
                delay_ms,
                message: None,
            })
        }
        "ping" => Ok(ClientRequest::Ping),
        "intervention" if fields.id.is_some() => intervention(fields.id).map(ClientRequest::Look),
        "intervention" => question(frame).map(|question| ClientRequest::Ask(Box::new(question))),
        "intervention_reply" => {
            let id = intervention(fields.id)?;
            fields
                .answer
                .map(|answer| ClientRequest::Answer { id, answer })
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
            // Control characters stay as they are.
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
        read(frame, 64).asked.err()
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
        let request = read(r#"{ "requestId" : "a\"b", "type":"nothing"}"#, 64);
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
