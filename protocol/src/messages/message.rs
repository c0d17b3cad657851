//! Messages between agents: the send request, the stored record, its states and its views.
//! [`kinds`] validates the payloads of the built-in types.

pub mod kinds;

use crate::limit;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::agents::protocol_version::{InvalidVersion, ProtocolVersion};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, MessageId, TaskId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::limits::Limits;
use crate::signing::statement::Digest;

text_forms! {
    /// The delivery guarantee.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    #[schema(as = Guarantee)]
    pub enum DeliveryGuarantee {
        /// Pushed once, without retries.
        AtMostOnce = "at_most_once",
        /// Pushed again until it is acknowledged.
        AtLeastOnce = "at_least_once",
        /// Pushed until acknowledged; repeated sends with the same key create only one message.
        ExactlyOnce = "exactly_once",
    }
}

text_forms! {
    /// The delivery status of a message.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum MessageStatus {
        /// The message waits for its recipient.
        Queued = "queued",
        /// The message was pushed.
        Delivered = "delivered",
        /// The recipient acknowledged it.
        Acknowledged = "acknowledged",
        /// The recipient rejected it.
        Rejected = "rejected",
        /// The recipient did not acknowledge the message, and all retries are used up. Such a
        /// message is called a dead letter.
        Failed = "failed",
        /// The message's retention period ended.
        Expired = "expired",
    }
}

impl MessageStatus {
    /// Returns whether the recipient may still acknowledge or reject the message. This is true even
    /// for a failed message, because the message may have arrived although no acknowledgement came
    /// in time.
    #[must_use]
    pub const fn may_be_settled(self) -> bool {
        matches!(self, Self::Queued | Self::Delivered | Self::Failed)
    }

    /// Returns the status that a message has after its retention period. Acknowledged messages,
    /// rejected messages and delivered at-most-once messages do not change status. All other
    /// messages expire.
    #[must_use]
    pub const fn after_retention(self, guarantee: DeliveryGuarantee) -> Self {
        match self {
            Self::Acknowledged | Self::Rejected => self,
            Self::Delivered if matches!(guarantee, DeliveryGuarantee::AtMostOnce) => self,
            _ => Self::Expired,
        }
    }
}

/// The recipient's response to a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageVerdict {
    Acknowledged,
    /// Acknowledged by the server for a client that has received the message, but cannot say whether
    /// it has processed it.
    ReceivedOnly,
    /// With an optional reason.
    Rejected(Option<String>),
}

impl MessageVerdict {
    /// The resulting message status.
    #[must_use]
    pub const fn status(&self) -> MessageStatus {
        match self {
            Self::Acknowledged | Self::ReceivedOnly => MessageStatus::Acknowledged,
            Self::Rejected(_) => MessageStatus::Rejected,
        }
    }

    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Acknowledged => None,
            Self::ReceivedOnly => Some("received_only"),
            Self::Rejected(reason) => reason.as_deref(),
        }
    }

    /// Builds a rejection with an optional reason.
    ///
    /// # Errors
    /// Fails if the reason is too long or contains control characters.
    pub fn rejected(reason: Option<String>, limits: &Limits) -> Result<Self, Refusal> {
        let chars_max = limits.message_reason_chars_max;
        let is_valid = |reason: &String| {
            let is_allowed = |c: char| !c.is_control() || matches!(c, '\n' | '\t');
            reason.chars().count() <= chars_max && reason.chars().all(is_allowed)
        };
        if reason.as_ref().is_none_or(is_valid) {
            return Ok(Self::Rejected(reason.filter(|reason| !reason.is_empty())));
        }

        let message = format!(
            "must have at most {chars_max} characters, and must not contain control characters"
        );
        Err(Refusal::field(ErrorCode::InvalidPayload, "reason", message)
            .with_limit(&limit!(limits, message_reason_chars_max)))
    }
}

/// A stored message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentMessage {
    pub id: MessageId,
    pub from: AgentId,
    pub to: AgentId,
    pub kind: String,
    /// A JSON object; `None` after expiry.
    pub payload: Option<Json>,
    /// The protocol version used between the two agents.
    pub version: String,
    pub guarantee: DeliveryGuarantee,
    /// A key that the sender chose so that a repeated send creates no second message.
    pub dedup_key: Option<String>,
    /// The sender's signature, verbatim.
    pub signature: Option<String>,
    pub status: MessageStatus,
    /// Why it was rejected, or `received_only` if the acknowledgement confirms only its receipt.
    pub reason: Option<String>,
    /// Redeliveries caused by a missing acknowledgement.
    pub retries: u32,
    /// When the message was pushed first.
    pub delivered_at: Option<Timestamp>,
    /// When the recipient acknowledged or rejected it.
    pub acknowledged_at: Option<Timestamp>,
    /// When the message was accepted.
    pub inserted_at: Timestamp,
    /// The end of retention.
    pub expires_at: Timestamp,
}

impl AgentMessage {
    /// Returns whether this message's expiry is a loss that no alert has covered yet. A dead letter
    /// has raised its alert, and the server itself acts on status updates and handoffs.
    #[must_use]
    pub fn is_lost_by_expiry(&self) -> bool {
        !kinds::is_handled_by_server(&self.kind) && self.status != MessageStatus::Failed
    }

    /// Returns the message as it is at `now`. An expired message loses its payload, even if the
    /// store has not recorded the expiry yet.
    #[must_use]
    pub fn as_of(self, now: Timestamp) -> Self {
        if now < self.expires_at {
            return self;
        }
        let status = self.status.after_retention(self.guarantee);
        Self {
            status,
            payload: None,
            signature: None,
            ..self
        }
    }

    /// Returns the message with all its fields, as the API shows it to its sender and its
    /// recipient.
    #[must_use]
    pub fn view(&self) -> MessageView<'_> {
        MessageView {
            id: self.id,
            from_agent_id: self.from,
            to_agent_id: self.to,
            kind: &self.kind,
            payload: self.payload.as_ref(),
            protocol_version: &self.version,
            delivery_guarantee: self.guarantee,
            dedup_key: self.dedup_key.as_deref(),
            signature: self.signature.as_deref(),
            status: self.status,
            reason: self.reason.as_deref(),
            retry_count: self.retries,
            delivered_at: self.delivered_at,
            acknowledged_at: self.acknowledged_at,
            inserted_at: self.inserted_at,
            expires_at: self.expires_at,
        }
    }

    #[must_use]
    pub fn status_view(&self) -> StatusView<'_> {
        StatusView {
            id: self.id,
            status: self.status,
            reason: self.reason.as_deref(),
            retry_count: self.retries,
            delivered_at: self.delivered_at,
            acknowledged_at: self.acknowledged_at,
        }
    }

    /// The payload pushed to the recipient.
    #[must_use]
    pub fn push_payload(&self) -> Json {
        self.event_payload(None)
    }

    /// Builds the copy of the message that is published on the recipient's `agent:<id>` topic. A
    /// client that has also joined `messages:<id>` receives the message on both topics. This copy
    /// has `notice: true`, so that the client can tell the two events apart.
    #[must_use]
    pub fn notification_payload(&self) -> Json {
        self.event_payload(Some(true))
    }

    fn event_payload(&self, notice: Option<bool>) -> Json {
        #[derive(Serialize)]
        struct Push<'a> {
            id: MessageId,
            #[serde(rename = "type")]
            kind: &'a str,
            payload: Option<&'a Json>,
            from_agent_id: AgentId,
            protocol_version: &'a str,
            inserted_at: Timestamp,
            delivery_guarantee: DeliveryGuarantee,
            retry_count: u32,
            #[serde(skip_serializing_if = "Option::is_none")]
            dedup_key: Option<&'a str>,
            #[serde(skip_serializing_if = "Option::is_none")]
            signature: Option<&'a str>,
            #[serde(skip_serializing_if = "Option::is_none")]
            #[serde(rename = "notice")]
            is_notification: Option<bool>,
        }

        Json::from_value(&Push {
            id: self.id,
            kind: &self.kind,
            payload: self.payload.as_ref(),
            from_agent_id: self.from,
            protocol_version: &self.version,
            inserted_at: self.inserted_at,
            delivery_guarantee: self.guarantee,
            retry_count: self.retries,
            dedup_key: self.dedup_key.as_deref(),
            signature: self.signature.as_deref(),
            is_notification: notice,
        })
    }
}

/// A message as its parties see it.
#[derive(Debug, Serialize, ToSchema)]
pub struct MessageView<'a> {
    pub id: MessageId,
    pub from_agent_id: AgentId,
    pub to_agent_id: AgentId,
    #[serde(rename = "type")]
    pub kind: &'a str,
    /// The payload, or `null` once the message has expired.
    pub payload: Option<&'a Json>,
    pub protocol_version: &'a str,
    pub delivery_guarantee: DeliveryGuarantee,
    pub dedup_key: Option<&'a str>,
    pub signature: Option<&'a str>,
    pub status: MessageStatus,
    /// Why it was rejected, or `received_only` if the acknowledgement confirms only its receipt.
    pub reason: Option<&'a str>,
    pub retry_count: u32,
    pub delivered_at: Option<Timestamp>,
    pub acknowledged_at: Option<Timestamp>,
    pub inserted_at: Timestamp,
    pub expires_at: Timestamp,
}

/// A message's status after its recipient acknowledged or rejected it.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Settled)]
pub struct SettledMessage<'a> {
    pub id: MessageId,
    pub status: MessageStatus,
    /// Why it was rejected, or `received_only` if the acknowledgement confirms only its receipt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<&'a str>,
    pub retry_count: u32,
}

/// The delivery status of a message.
#[derive(Debug, Serialize, ToSchema)]
pub struct StatusView<'a> {
    pub id: MessageId,
    pub status: MessageStatus,
    /// Why it was rejected.
    pub reason: Option<&'a str>,
    pub retry_count: u32,
    pub delivered_at: Option<Timestamp>,
    pub acknowledged_at: Option<Timestamp>,
}

/// The sender's receipt for an accepted message.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = Receipt)]
pub struct MessageReceipt {
    pub id: MessageId,
    pub status: MessageStatus,
    pub protocol_version: String,
    pub delivery_guarantee: DeliveryGuarantee,
    pub from_agent_id: AgentId,
    pub to_agent_id: AgentId,
    #[serde(rename = "type")]
    pub kind: String,
    pub inserted_at: Timestamp,
    /// Whether an earlier message had the same key, so no new one was created.
    pub deduplicated: bool,
    /// The deduplication key. Without one, identical messages are sent separately.
    #[schema(required)]
    pub deduplicated_by: Option<String>,
}

impl MessageReceipt {
    #[must_use]
    pub fn from_message(message: &AgentMessage, deduplicated: bool) -> Self {
        Self {
            id: message.id,
            status: message.status,
            protocol_version: message.version.clone(),
            delivery_guarantee: message.guarantee,
            from_agent_id: message.from,
            to_agent_id: message.to,
            kind: message.kind.clone(),
            inserted_at: message.inserted_at,
            deduplicated,
            deduplicated_by: None,
        }
    }
}

/// A message to send.
#[derive(Clone, Debug, Deserialize, ToSchema)]
pub struct MessageRequest {
    /// Sender; defaults to the calling agent.
    pub from_agent_id: Option<AgentId>,
    /// Recipient.
    pub to_agent_id: AgentId,
    /// Message type.
    #[serde(rename = "type")]
    pub kind: String,
    /// A JSON object.
    pub payload: Json,
    /// The protocol version. Defaults to the highest version that both agents support.
    pub protocol_version: Option<String>,
    /// Defaults to `exactly_once` if the request has a `dedup_key`, and to `at_least_once`
    /// otherwise. Protocol version 1.0.0 supports only `at_most_once`.
    pub delivery_guarantee: Option<DeliveryGuarantee>,
    /// A deduplication key. If a message is sent again with the same key, the server returns the
    /// first message and creates no new one. Setting a key implies the `exactly_once` guarantee.
    /// It cannot be combined with another guarantee.
    pub dedup_key: Option<String>,
    /// The sender's Ed25519 signature of the message's statement, which is the standard text that
    /// describes the message. Required in protocol version 2.0.0.
    pub signature: Option<String>,
    /// The task whose handler sends this message. The server uses it to notice handlers that reply
    /// to each other for ever, and to warn the task if the recipient has no handler for the
    /// message. It is ignored unless the sender is the task's provider.
    pub sending_task_id: Option<TaskId>,
}

impl MessageRequest {
    /// Returns the key by which duplicates of the message are discarded. `header_key` is the
    /// request's `Idempotency-Key`.
    ///
    /// # Errors
    /// Fails if the request has a key but asks for another guarantee than `exactly_once`.
    pub fn deduplication_key<'a>(
        &'a self,
        header_key: Option<&'a str>,
    ) -> Result<Option<&'a str>, Refusal> {
        let key = self.dedup_key.as_deref();
        match self.delivery_guarantee {
            None => Ok(key),
            Some(DeliveryGuarantee::ExactlyOnce) => Ok(key.or(header_key)),
            Some(_) if key.is_some() => Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "dedup_key",
                "applies only to `exactly_once` delivery. Remove it, or remove `delivery_guarantee`",
            )),
            Some(_) => Ok(None),
        }
    }

    /// Runs the checks that do not need to look up the sender or the recipient.
    pub fn check(&self, limits: &Limits) -> Result<(), Refusal> {
        let invalid =
            |field, message| Err(Refusal::field(ErrorCode::InvalidPayload, field, message));
        let chars_max = limits.message_type_chars_max;
        let chars = self.kind.chars().count();
        if chars == 0 || chars > chars_max || self.kind.chars().any(char::is_control) {
            return Err(limit!(limits, message_type_chars_max).invalid_length_error(
                ErrorCode::InvalidPayload,
                "type",
                "printable characters",
            ));
        }

        if self.payload.as_bytes().len() > limits.message_payload_bytes_max {
            return Err(limit!(limits, message_payload_bytes_max).too_large_error(
                ErrorCode::InvalidPayload,
                "payload",
                "bytes of JSON",
            ));
        }

        if self.payload.as_bytes().first() != Some(&b'{') {
            return invalid("payload", "must be an object".to_owned());
        }

        if let Some(key) = &self.dedup_key {
            check_dedup_key(key, limits)?;
        }

        let is_signature =
            |text: &String| text.len() <= SIGNATURE_BYTES_MAX && !text.contains('\0');
        if !self.signature.as_ref().is_none_or(is_signature) {
            return Err(Refusal::field(
                ErrorCode::InvalidSignature,
                "signature",
                "must have 64 bytes",
            ));
        }

        kinds::check(&self.kind, &self.payload)
    }

    /// Returns the delivery guarantee that this request gets if the agents use the protocol
    /// `version`.
    ///
    /// # Errors
    /// Fails if the request needs more than at-most-once delivery under version 1.0.0.
    pub fn guarantee_under(&self, version: ProtocolVersion) -> Result<DeliveryGuarantee, Refusal> {
        match self.delivery_guarantee {
            None if version >= ProtocolVersion::GUARANTEED && self.dedup_key.is_some() => {
                Ok(DeliveryGuarantee::ExactlyOnce)
            }
            guarantee if version >= ProtocolVersion::GUARANTEED => {
                Ok(guarantee.unwrap_or(DeliveryGuarantee::AtLeastOnce))
            }
            None | Some(DeliveryGuarantee::AtMostOnce) => Ok(DeliveryGuarantee::AtMostOnce),
            Some(_) => {
                let message = format!("protocol version {version} supports only `at_most_once`");
                Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "delivery_guarantee",
                    message,
                ))
            }
        }
    }

    /// The requested protocol version, if any.
    pub fn version(&self) -> Result<Option<ProtocolVersion>, Refusal> {
        let parsed = self.protocol_version.as_deref().map(str::parse).transpose();
        parsed.map_err(|error: InvalidVersion| {
            Refusal::field(
                ErrorCode::InvalidPayload,
                "protocol_version",
                error.to_string(),
            )
        })
    }

    /// Hashes the request, so that a repeated send can be distinguished from a different message
    /// with the same deduplication key.
    #[must_use]
    pub fn fingerprint(&self, from: AgentId) -> Digest {
        #[derive(Serialize)]
        struct Body<'a>(
            AgentId,
            AgentId,
            &'a str,
            &'a Json,
            Option<&'a str>,
            Option<DeliveryGuarantee>,
            Option<&'a str>,
        );

        let body = Body(
            from,
            self.to_agent_id,
            &self.kind,
            &self.payload,
            self.protocol_version.as_deref(),
            // A `dedup_key` implies `exactly_once`. The hash must be the same whether or not the
            // request states that guarantee.
            self.delivery_guarantee.or(self
                .dedup_key
                .is_some()
                .then_some(DeliveryGuarantee::ExactlyOnce)),
            self.dedup_key.as_deref(),
        );
        Digest::hash_of(Json::from_value(&body).as_bytes())
    }
}

/// The maximum length of an encoded signature, which is 64 bytes in hex.
const SIGNATURE_BYTES_MAX: usize = 128;

/// Validates a deduplication key.
///
/// # Errors
/// Fails if the key is empty, too long, or contains control characters.
pub fn check_dedup_key(key: &str, limits: &Limits) -> Result<(), Refusal> {
    let bytes_max = limits.idempotency_key_bytes_max;
    if key.is_empty() || key.len() > bytes_max || key.chars().any(char::is_control) {
        let message =
            format!("must have 1 to {bytes_max} bytes, and must not contain control characters");
        return Err(
            Refusal::field(ErrorCode::InvalidPayload, "dedup_key", message)
                .with_limit(&limit!(limits, idempotency_key_bytes_max)),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(json: &str) -> MessageRequest {
        serde_json::from_str(json).unwrap()
    }

    fn with(more: &str) -> MessageRequest {
        let to = AgentId::from_bytes([2; 16]);
        request(&format!(
            r#"{{"to_agent_id":"{to}","type":"note","payload":{{"a":1}}{more}}}"#
        ))
    }

    /// The bounds of type and payload.
    #[test]
    fn what_does_not_fit_is_named() {
        let limits = Limits::default();
        assert_eq!(with("").check(&limits), Ok(()));
        let field = |request: MessageRequest| request.check(&limits).unwrap_err().field.unwrap();
        for kind in [String::new(), "x".repeat(65), "a\nb".into()] {
            assert_eq!(field(MessageRequest { kind, ..with("") }), "type");
        }

        assert_eq!(
            MessageRequest {
                kind: "é".repeat(64),
                ..with("")
            }
            .check(&limits),
            Ok(())
        );

        for payload in ["[]", "null", "7", "\"x\""] {
            assert_eq!(
                field(MessageRequest {
                    payload: payload.parse_json(),
                    ..with("")
                }),
                "payload"
            );
        }

        let long = format!("{{\"a\":\"{}\"}}", "x".repeat(256 * 1024 - 8));
        assert_eq!(long.len(), 256 * 1024);
        assert_eq!(
            MessageRequest {
                payload: long.parse_json(),
                ..with("")
            }
            .check(&limits),
            Ok(())
        );

        let longer = format!(" {long}").replace(" {", "{ ");
        assert_eq!(
            field(MessageRequest {
                payload: longer.parse_json(),
                ..with("")
            }),
            "payload"
        );

        for key in ["", &"k".repeat(129), "a\u{0}"] {
            assert_eq!(
                field(MessageRequest {
                    dedup_key: Some(key.to_owned()),
                    ..with("")
                }),
                "dedup_key"
            );
        }
    }

    trait ParseJson {
        fn parse_json(&self) -> Json;
    }

    impl ParseJson for str {
        fn parse_json(&self) -> Json {
            serde_json::from_str(self).unwrap()
        }
    }

    /// At least once by default; 1.0.0 knows at most once alone.
    #[test]
    fn guarantees_depend_on_the_version() {
        use DeliveryGuarantee::{AtLeastOnce, AtMostOnce, ExactlyOnce};
        assert_eq!(
            with("").guarantee_under(ProtocolVersion::CORE),
            Ok(AtMostOnce)
        );
        assert_eq!(
            with("").guarantee_under(ProtocolVersion::GUARANTEED),
            Ok(AtLeastOnce)
        );

        let keyed = with(r#","dedup_key":"k""#);
        assert_eq!(keyed.guarantee_under(ProtocolVersion::CORE), Ok(AtMostOnce));
        assert_eq!(
            keyed.guarantee_under(ProtocolVersion::GUARANTEED),
            Ok(ExactlyOnce),
            "whoever names it means it"
        );

        let named = with(r#","dedup_key":"k","delivery_guarantee":"at_least_once""#);
        assert_eq!(
            named.guarantee_under(ProtocolVersion::SIGNED),
            Ok(AtLeastOnce)
        );
        let once = with(r#","delivery_guarantee":"exactly_once""#);
        assert_eq!(
            once.guarantee_under(ProtocolVersion::SIGNED),
            Ok(ExactlyOnce)
        );
        let refused = once.guarantee_under(ProtocolVersion::CORE).unwrap_err();
        assert_eq!(refused.field.unwrap(), "delivery_guarantee");

        let most = with(r#","delivery_guarantee":"at_most_once""#);
        for version in ProtocolVersion::SUPPORTED {
            assert_eq!(most.guarantee_under(version), Ok(AtMostOnce));
        }

        assert_eq!(
            with(r#","protocol_version":"1.1.0""#).version(),
            Ok(Some(ProtocolVersion::GUARANTEED))
        );
        assert_eq!(with("").version(), Ok(None));
        assert!(with(r#","protocol_version":"1.1""#).version().is_err());
    }

    #[test]
    fn a_fingerprint_is_of_all_that_makes_a_message_another_one() {
        let from = AgentId::from_bytes([1; 16]);
        let of = |request: &MessageRequest| request.fingerprint(from);
        let first = with("");
        assert_eq!(of(&first), of(&with("")));

        // A signature may be made anew.
        assert_eq!(
            of(&first),
            of(&MessageRequest {
                signature: Some("x".into()),
                ..first.clone()
            })
        );

        for other in [
            MessageRequest {
                payload: "{\"a\":2}".parse_json(),
                ..first.clone()
            },
            MessageRequest {
                kind: "other".into(),
                ..first.clone()
            },
            MessageRequest {
                to_agent_id: from,
                ..first.clone()
            },
            MessageRequest {
                delivery_guarantee: Some(DeliveryGuarantee::ExactlyOnce),
                ..first.clone()
            },
            MessageRequest {
                protocol_version: Some("1.1.0".into()),
                ..first.clone()
            },
        ] {
            assert_ne!(of(&first), of(&other), "{other:?}");
        }

        assert_ne!(of(&first), first.fingerprint(first.to_agent_id));
        let keyed = with(r#","dedup_key":"k""#);
        let said = MessageRequest {
            delivery_guarantee: Some(DeliveryGuarantee::ExactlyOnce),
            ..keyed.clone()
        };
        assert_eq!(of(&keyed), of(&said), "the one follows from the other");
    }

    /// A settled message keeps its status; an unsettled one expires.
    #[test]
    fn what_is_over_has_expired_unless_it_was_settled() {
        use MessageStatus::*;
        for (status, guarantee, after) in [
            (Queued, DeliveryGuarantee::AtLeastOnce, Expired),
            (Delivered, DeliveryGuarantee::ExactlyOnce, Expired),
            (Delivered, DeliveryGuarantee::AtMostOnce, Delivered),
            (Failed, DeliveryGuarantee::AtLeastOnce, Expired),
            (Acknowledged, DeliveryGuarantee::AtLeastOnce, Acknowledged),
            (Rejected, DeliveryGuarantee::AtMostOnce, Rejected),
        ] {
            assert_eq!(status.after_retention(guarantee), after, "{status:?}");
        }
    }

    #[test]
    fn reasons_are_bounded() {
        let limits = Limits::default();
        assert_eq!(
            MessageVerdict::rejected(Some(String::new()), &limits),
            Ok(MessageVerdict::Rejected(None))
        );
        assert!(MessageVerdict::rejected(Some("no\nthanks".into()), &limits).is_ok());
        assert!(MessageVerdict::rejected(Some("x".repeat(1_001)), &limits).is_err());
        assert!(MessageVerdict::rejected(Some("\u{0}".into()), &limits).is_err());
    }
}
