//! All error codes that clients see. `docs/errors.md` is generated from this table, and a test
//! compares the two.

use std::borrow::Cow;

use serde::{Serialize, Serializer};

macro_rules! error_codes {
    ($($(#[$doc:meta])* $name:ident = $reason:literal, $rest:literal, $status:literal, $retryable:literal, $meaning:literal;)*) => {
        /// The stable, machine-readable name of an API error.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum ErrorCode {
            $(#[doc = $meaning] $(#[$doc])* $name,)*
        }

        impl ErrorCode {
            /// All codes, in the order of the table.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the `reason` field of an error reply on a Phoenix channel.
            #[must_use]
            pub const fn reason(self) -> &'static str {
                match self { $(Self::$name => $reason,)* }
            }

            /// Returns the `code` field in the `errors` of a REST response.
            #[must_use]
            pub const fn rest_code(self) -> &'static str {
                match self { $(Self::$name => $rest,)* }
            }

            /// Returns the HTTP status of a REST response with this error.
            #[must_use]
            pub const fn http_status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }

            /// Whether the same request can succeed later without a change.
            #[must_use]
            pub const fn retryable(self) -> bool {
                match self { $(Self::$name => $retryable,)* }
            }

            /// The cause of the error and its remedy.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }
        }
    };
}

error_codes! {
    UnmatchedTopic = "unmatched topic", "NOT_FOUND", 404, false, "The topic does not exist on this socket, or you have not joined it. Check the topic's name, and join it before you push.";
    UnknownEvent = "unknown_event", "NOT_FOUND", 404, false, "The topic does not support this event. Check the event's name and topic.";
    TooManyChannels = "too many channels joined", "RATE_LIMIT_EXCEEDED", 429, false, "The socket has reached its limit of joined topics. Leave a topic, or open another socket.";
    JoinCrashed = "join crashed", "INTERNAL_ERROR", 500, true, "The join failed because of a server error. Join the topic again.";
    ChannelCrash = "channel_crash", "INTERNAL_ERROR", 500, true, "Your subscription to the topic ended because of a server error. Join the topic again.";
    ReaderStalled = "reader_stalled", "TIMEOUT", 408, true, "The server ended your subscription to the topic, because your client stopped reading for too long. Join the topic again.";
    Unauthenticated = "unauthenticated", "UNAUTHORIZED", 401, false, "The credential is missing, unknown, revoked or expired. Send a valid key or token.";
    Unauthorized = "unauthorized", "FORBIDDEN", 403, false, "The credential does not have access to this resource, or the resource does not exist. Check the id and the credential.";
    Forbidden = "forbidden", "FORBIDDEN", 403, false, "The credential does not allow this action. Use a credential that has the required permission.";
    NotFound = "not_found", "NOT_FOUND", 404, false, "The resource does not exist, or you do not have access to it. Check the id and the credential.";
    RouteNotFound = "route_not_found", "ROUTE_NOT_FOUND", 404, false, "There is no such endpoint. Check the URL.";
    MethodNotAllowed = "method_not_allowed", "METHOD_NOT_ALLOWED", 405, false, "The endpoint does not support this HTTP method. Check the method in the API reference.";
    MalformedRequest = "malformed_request", "MALFORMED_REQUEST", 400, false, "The request is not valid HTTP, UTF-8 or JSON, or its JSON is nested too deeply. Check how the request is encoded.";
    UnsupportedMediaType = "unsupported_media_type", "UNSUPPORTED_MEDIA_TYPE", 415, false, "The body is not JSON, or uses an unsupported encoding. Send JSON with `Content-Type: application/json`.";
    ServerTooOld = "server_too_old", "SERVER_TOO_OLD", 400, false, "The library is newer than the server. Upgrade the server, or install the library's version that matches it.";
    LibraryTooOld = "library_too_old", "LIBRARY_TOO_OLD", 400, false, "The library is too old for the server. Upgrade the library.";
    PayloadTooLarge = "payload_too_large", "PAYLOAD_TOO_LARGE", 413, false, "The request body is too large. Send less data.";
    RequestTimeout = "request_timeout", "TIMEOUT", 408, true, "The server did not receive the whole request in time. Send the request again.";
    InvalidPayload = "invalid_payload", "VALIDATION_ERROR", 422, false, "A field is missing, has the wrong type, or is out of range. Correct the field, and send the request again.";
    InvalidKind = "invalid_kind", "VALIDATION_ERROR", 422, false, "The chunk's `kind` is invalid. Use \"chat\" or \"artifact\".";
    InvalidContent = "invalid_content", "VALIDATION_ERROR", 422, false, "The chunk's `content` is not a string, or is too large. Send a string, and split long text into several chunks.";
    InvalidPeriod = "invalid_period", "VALIDATION_ERROR", 422, false, "The period is unknown. Use one of the values in this error's `periods` field.";
    UnknownMetric = "unknown_metric", "VALIDATION_ERROR", 422, false, "The metric is unknown. Use one of the values in this error's `metrics` field.";
    InvalidAmount = "invalid_amount", "INVALID_AMOUNT", 422, false, "The amount is invalid. Send a non-negative decimal number with at most six decimal places.";
    NoPublicKey = "no_public_key", "VALIDATION_ERROR", 422, false, "The agent has no public key, so its signatures cannot be verified. Register a public key first.";
    InvalidSignature = "invalid_signature", "VALIDATION_ERROR", 422, false, "The signature is invalid. Check your signing key and the text that you signed. This error's `expected_statement` field shows the expected text. Use that field only for debugging: never sign text that you have not built yourself.";
    AlreadyExists = "already_exists", "ALREADY_EXISTS", 409, false, "A resource with that name already exists. Use the existing resource, or choose another name.";
    LimitReached = "limit_reached", "LIMIT_REACHED", 409, false, "The limit for this kind of resource has been reached. Remove resources that you no longer need, or ask the operator about the limit.";
    QuotaExceeded = "quota_exceeded", "QUOTA_EXCEEDED", 409, false, "The owner's stored data has reached its quota. Delete data such as finished tasks, or ask the operator to raise the quota.";
    ErasureBlocked = "erasure_blocked", "ERASURE_BLOCKED", 409, false, "The resource cannot be deleted yet, because it has unfinished tasks or unsettled money. This error lists what remains in `open_tasks`, `tasks_with_undos`, `tasks_in_review`, `escrow`, `balances` or `payment_channels`. A file cannot be deleted while it is attached to a task.";
    ClaimLost = "claim_lost", "CLAIM_LOST", 409, false, "Your worker no longer has the claim on this task, for example because another worker took over. Stop working on the task. The `attempt` field contains the latest attempt number.";
    ClaimRequired = "claim_required", "CLAIM_REQUIRED", 409, false, "The request does not specify an attempt. Include the `attempt` number that you received with the claim.";
    AlreadyAnswered = "already_answered", "ALREADY_ANSWERED", 409, false, "The question already has a different answer, which cannot be changed. Read the task's history to see that answer.";
    ConversationBusy = "conversation_busy", "CONVERSATION_BUSY", 409, false, "A turn of the conversation is still open. Wait for the turn to end, or stop the conversation.";
    TaskTaken = "task_taken", "TASK_TAKEN", 409, false, "The task cannot be claimed now: it is already claimed, it is not due yet, or this worker has just released it. Claim another task.";
    OpenLimitReached = "open_limit_reached", "OPEN_LIMIT_REACHED", 409, false, "The task was not created, because a rule limits the number of open tasks. Submit the task again when another task has ended. This error's `rule` field names the rule, and the `open` field contains the limit.";
    HeldByRule = "held_by_rule", "HELD_BY_RULE", 409, false, "The task cannot start yet, because it would exceed a rule's limit. Wait for capacity, or raise the limit. This error's `rule` field contains the rule's name.";
    BudgetSpent = "budget_spent", "BUDGET_SPENT", 409, false, "A budget is spent. If this error has a `rule` field, raise the limit of that rule. Otherwise, raise the task's budget.";
    TaskNotActive = "task_not_active", "TASK_NOT_ACTIVE", 409, false, "The task's current status does not allow this action. Check the `status` field.";
    TaskEnded = "task_ended", "TASK_ENDED", 410, false, "The task has completed or was cancelled, so it cannot receive events. Stop sending events to this task.";
    HiringNotActive = "hiring_not_active", "HIRING_NOT_ACTIVE", 409, false, "The current status of the hiring request does not allow this action. Check the `status` field.";
    SessionExpired = "session_expired", "SESSION_EXPIRED", 409, false, "The negotiation has timed out or reached its limit of offers. Start a new negotiation.";
    SessionNotOpen = "session_not_open", "SESSION_NOT_OPEN", 409, false, "The negotiation has already ended. Check the outcome in `status`, and start a new negotiation if necessary.";
    ChainTooLong = "chain_too_long", "CHAIN_TOO_LONG", 409, false, "The message was not sent, because handlers have answered each other too many times in a row. Make one of them stop replying, or ask the operator to raise `alerts.message_chain_depth`.";
    RoundLimitReached = "round_limit_reached", "ROUND_LIMIT_REACHED", 409, false, "The negotiation ended because it reached its limit of offers. Start a new negotiation.";
    OffersIncomplete = "offers_incomplete", "OFFERS_INCOMPLETE", 409, false, "The offer cannot be accepted yet, because the other agent has no signed offer, your own latest offer is not signed, or the other agent may not have seen it.";
    CannotAcceptOwnMove = "cannot_accept_own_move", "CANNOT_ACCEPT_OWN_MOVE", 409, false, "You made the latest offer, so only the other agent can accept. Wait for its response.";
    AgreementUsed = "agreement_used", "AGREEMENT_USED", 409, false, "This agreement already belongs to another task. Each agreement pays for only one task, so negotiate a new agreement.";
    AgreementExpired = "agreement_expired", "AGREEMENT_EXPIRED", 409, false, "The lifetime that the seller gave this agreement has ended. Negotiate a new agreement.";
    AgreementWithdrawn = "agreement_withdrawn", "AGREEMENT_WITHDRAWN", 409, false, "The seller has withdrawn this agreement. Negotiate a new agreement.";
    AmountExceedsMaximum = "amount_exceeds_maximum", "INVALID_AMOUNT", 422, false, "The amount is more than twice the provider's base price. This error's `max` field contains the most that you can offer.";
    AmountMismatch = "amount_mismatch", "INVALID_AMOUNT", 422, false, "The amount does not match the required amount. This error's `expected` field contains the required amount.";
    InsufficientBalance = "insufficient_balance", "INSUFFICIENT_BALANCE", 422, false, "The balance is too low. Ask the operator to add funds with `muster money credit`, or spend at most the amount in this error's `details.available`.";
    InvalidNonce = "invalid_nonce", "INVALID_NONCE", 409, false, "The transfer has the wrong `nonce` (its sequence number in the payment channel), so no money was transferred. Use the number in this error's `expected` field.";
    TransferPending = "transfer_pending", "TRANSFER_PENDING", 409, false, "An earlier transfer is still pending. Wait until it is acknowledged or rejected.";
    NoTransferPending = "no_transfer_pending", "NO_TRANSFER_PENDING", 409, false, "The payment channel has no pending transfer. Read the channel to check whether the transfer has already ended.";
    ChannelNotOpen = "channel_not_open", "CHANNEL_NOT_OPEN", 409, false, "The payment channel's current status does not allow this action. Check the `status` field.";
    ChannelDisputed = "channel_disputed", "DISPUTE_OPEN", 409, false, "The payment channel is frozen by a dispute. Ask the operator to resolve the dispute.";
    NotRefundable = "not_refundable", "NOT_REFUNDABLE", 409, false, "The task has no payment to refund. The task may still be open, may not have been paid through the ledger, or may have been refunded in full.";
    NotDisputable = "not_disputable", "NOT_DISPUTABLE", 409, false, "The task cannot be disputed. A dispute needs a provider that allows disputes, and must be opened during the review period. Ask the provider for a refund instead.";
    TaskDisputed = "task_disputed", "TASK_DISPUTED", 409, false, "The task has an open dispute. Withdraw the dispute, or wait until the provider refunds the task or the operator decides.";
    DisputeNotOpen = "dispute_not_open", "DISPUTE_NOT_OPEN", 409, false, "The task has no open dispute. Read the task's `dispute` field to see whether a dispute was closed, and how.";
    SeqConflict = "seq_conflict", "SEQ_CONFLICT", 409, false, "Different content was already sent with this sequence number. Use a new `seq` for each new chunk.";
    StreamComplete = "stream_complete", "STREAM_COMPLETE", 409, false, "The stream is already complete, so stop sending chunks. The `checksum` and `total_size` fields describe the stored content.";
    StreamTooLarge = "stream_too_large", "LIMIT_REACHED", 409, false, "The stream has reached its size limit (`max_bytes` or `max_chunks`). Send large content as a file.";
    FileDamaged = "file_damaged", "FILE_DAMAGED", 410, false, "Part of this file is damaged, or is missing from the store or the S3 bucket. Upload the file again.";
    RangeNotSatisfiable = "range_not_satisfiable", "RANGE_NOT_SATISFIABLE", 416, false, "The requested range starts after the end of the file. Request a range within the file's `size`.";
    StreamRestored = "stream_restored", "STREAM_RESTORED", 410, false, "The store was restored from a backup, so this position in the stream may no longer be valid. Discard what you have read, and read the stream from its start.";
    ChunksLost = "chunks_lost", "CHUNKS_LOST", 410, false, "Some chunks of this stream were lost because the store is damaged. Read the task's result instead, which is not affected.";
    MissingChunks = "missing_chunks", "MISSING_CHUNKS", 409, false, "The stream cannot be completed, because chunks are missing. Send the missing chunks, and complete the stream again. This error's `count` field says how many are missing, and `seqs` lists the first missing sequence numbers.";
    ChecksumMismatch = "checksum_mismatch", "CHECKSUM_MISMATCH", 409, false, "The received data does not match your checksum, so the stream was not completed. Compare the checksums in this error's `expected` and `actual` fields. The `size` field contains the number of bytes received.";
    StaleCheckpoint = "stale_checkpoint", "STALE_CHECKPOINT", 409, false, "The task already has a newer checkpoint (a saved copy of its progress). This error's `seq` field contains that checkpoint's sequence number. To replace the checkpoint, send a higher number.";
    IdempotencyPending = "idempotency_pending", "IDEMPOTENCY_PENDING", 409, true, "A request with this idempotency key is still running. Retry to get its response.";
    IdempotencyMismatch = "idempotency_mismatch", "IDEMPOTENCY_MISMATCH", 422, false, "This idempotency key was used for a different request. Use a new key for each new request.";
    AnswerNotKept = "answer_not_kept", "IDEMPOTENCY_ANSWER_NOT_KEPT", 409, false, "A request with this idempotency key already ran, but its response is not stored, or its task has been deleted. Do not repeat the request. To see the outcome, fetch the resource that the request created or changed. The `answer_status` field contains the original HTTP status.";
    OutcomeUnknown = "outcome_unknown", "IDEMPOTENCY_OUTCOME_UNKNOWN", 409, false, "A request with this idempotency key was interrupted and may have taken effect, so it was not run again. Fetch the resource to find out. If the request had no effect, send it again with a new key.";
    MessageNotActive = "message_not_active", "MESSAGE_NOT_ACTIVE", 409, false, "The message's current status does not allow this action. Check the `status` field.";
    CapabilityMismatch = "capability_mismatch", "CAPABILITY_MISMATCH", 422, false, "The recipient lacks some required capabilities, which this error lists in its `missing` field. Choose another recipient.";
    WebhookDisabled = "webhook_disabled", "WEBHOOK_DISABLED", 409, false, "The webhook was disabled after days of failed deliveries. Fix the receiver, then enable the webhook in the console or with `POST /webhooks/<id>/enable`.";
    HandoffNotActive = "handoff_not_active", "HANDOFF_NOT_ACTIVE", 409, false, "The handoff's current status does not allow this action. Check the `status` field.";
    ProtocolVersionIncompatible = "protocol_version_incompatible", "PROTOCOL_VERSION_INCOMPATIBLE", 422, false, "Your agent or the other agent does not support this protocol version. Choose a version that both support. This error lists the supported versions in its `yours` and `theirs` fields.";
    AgentUnavailable = "agent_unavailable", "AGENT_UNAVAILABLE", 503, true, "The agent is suspended, banned or inactive. Choose another agent, or retry when the agent is active.";
    RateLimited = "rate_limited", "RATE_LIMIT_EXCEEDED", 429, true, "The rate limit was exceeded. Retry after `retry_after_ms` milliseconds.";
    Overloaded = "overloaded", "OVERLOADED", 503, true, "The node is at capacity. Retry later.";
    Starting = "starting", "STARTING", 503, true, "The node is starting, and is still opening or migrating its store. Retry shortly.";
    Draining = "draining", "DRAINING", 503, true, "The node is shutting down. Retry on another node, or after the node has restarted.";
    StoreUnavailable = "store_unavailable", "STORE_UNAVAILABLE", 503, true, "The store is unreachable or cannot accept writes. Retry with the same idempotency key, because an interrupted write may have taken effect.";
    OwnerUnreachable = "owner_unreachable", "OWNER_UNREACHABLE", 503, true, "The node that owns this stream is unreachable. Retry with the same idempotency key.";
    Internal = "internal_error", "INTERNAL_ERROR", 500, true, "An internal server error occurred. Retry, and ask the operator to check the node's log if the error persists.";
}

impl Serialize for ErrorCode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.reason())
    }
}

/// An error for a client: the code, and details that help to fix the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", code.reason())]
pub struct Refusal {
    pub code: ErrorCode,
    /// The invalid field, if any.
    pub field: Option<Cow<'static, str>>,
    /// A human-readable explanation. Never contains a secret or another party's data.
    pub message: Option<String>,
    /// The retry delay, for `rate_limited` and for a limit that frees itself.
    pub retry_after_ms: Option<u64>,
    /// The resource's current status, for `…_not_active`.
    pub status: Option<&'static str>,
    /// Extra fields of the response, such as `expected` or `max`.
    pub details: Vec<(Cow<'static, str>, crate::base::json::Json)>,
}

/// If an error message starts with one of these verbs, no colon is put between the field's name and
/// the message. The two already form a sentence, such as "`name` must not be empty".
const VERBS: [&str; 5] = ["must ", "is ", "has ", "cannot ", "needs "];

/// Puts a field's name before a message. The name is in backticks, because a name such as `from`
/// would otherwise read as an English word.
#[must_use]
pub fn with_field_name(field: &str, message: &str) -> String {
    let separator = if VERBS.iter().any(|verb| message.starts_with(verb)) {
        ""
    } else {
        ":"
    };
    format!("`{field}`{separator} {message}")
}

/// If `message` starts with the field name `name`, returns the text after that name. The name may
/// be in backticks.
fn after_field_name<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    let rest = match message.strip_prefix('`') {
        Some(quoted) => quoted.strip_prefix(name)?.strip_prefix('`'),
        None => message.strip_prefix(name),
    };
    rest.filter(|rest| rest.starts_with([' ', ':']))
}

impl Refusal {
    #[must_use]
    pub const fn new(code: ErrorCode) -> Self {
        Self {
            code,
            field: None,
            message: None,
            retry_after_ms: None,
            status: None,
            details: Vec::new(),
        }
    }

    /// Creates an error with a specific message instead of the code's general description.
    #[must_use]
    pub fn with_message(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            message: Some(message.into()),
            ..Self::new(code)
        }
    }

    /// Creates an error about an invalid field. The field's name is put before the message, which
    /// can be the rest of a sentence (`must be …`) or a full sentence.
    #[must_use]
    pub fn field(code: ErrorCode, field: &'static str, message: impl Into<String>) -> Self {
        Self::with_message(code, message).for_field(field)
    }

    /// Sets the name of the invalid field, and updates the name in the message too. Use this when
    /// the validation code and the client's request have different names for the same field.
    #[must_use]
    pub fn for_field(mut self, field: impl Into<Cow<'static, str>>) -> Self {
        let field = field.into();
        let old_message = self.message_or_default();
        let text_after = |name: &str| after_field_name(old_message, name);
        let text_after_old_name = self.field.as_deref().and_then(text_after);
        let message = match text_after_old_name.or_else(|| text_after(&field)) {
            Some(rest) => format!("`{field}`{rest}"),
            None => with_field_name(&field, old_message),
        };

        self.field = Some(field);
        self.message = Some(message);
        self
    }

    /// Prefixes the invalid field's name with `path`. Use this when the validated value is part of
    /// a larger document.
    #[must_use]
    pub fn nested_under(self, path: &str) -> Self {
        let field = self
            .field
            .as_ref()
            .map_or_else(|| path.to_owned(), |field| format!("{path}.{field}"));
        self.for_field(field)
    }

    /// Creates an `invalid_payload` error that is not about a particular field.
    #[must_use]
    pub fn invalid(message: impl Into<String>) -> Self {
        Self {
            message: Some(message.into()),
            ..Self::new(ErrorCode::InvalidPayload)
        }
    }

    #[must_use]
    pub fn rate_limited(retry_after_ms: u64) -> Self {
        Self {
            retry_after_ms: Some(retry_after_ms),
            ..Self::new(ErrorCode::RateLimited)
        }
    }

    /// Creates an error for a resource, such as a task, whose current status does not allow the
    /// request.
    #[must_use]
    pub fn wrong_status(code: ErrorCode, status: &'static str) -> Self {
        Self {
            status: Some(status),
            ..Self::new(code)
        }
    }

    /// Adds an extra field to the error response.
    #[must_use]
    pub fn with_detail(mut self, name: &'static str, value: &(impl Serialize + ?Sized)) -> Self {
        self.details.push((
            Cow::Borrowed(name),
            crate::base::json::Json::from_value(value),
        ));
        self
    }

    /// Returns whether the error is caused by the request's content, rather than by who sent it or
    /// when.
    #[must_use]
    pub const fn is_caused_by_content(&self) -> bool {
        matches!(self.code.http_status(), 400 | 413 | 415 | 422)
    }

    /// Returns the message, or the code's general description if there is no message.
    #[must_use]
    pub fn message_or_default(&self) -> &str {
        self.message.as_deref().unwrap_or(self.code.meaning())
    }

    /// Returns the payload of an error reply on a Phoenix channel: `{"reason": …}` plus any
    /// details.
    #[must_use]
    pub fn response(&self) -> crate::base::json::Json {
        #[derive(Serialize)]
        struct Response<'a> {
            reason: &'static str,
            #[serde(skip_serializing_if = "Option::is_none")]
            field: Option<&'a str>,
            #[serde(skip_serializing_if = "Option::is_none")]
            message: Option<&'a str>,
            #[serde(skip_serializing_if = "Option::is_none")]
            retry_after_ms: Option<u64>,
            #[serde(skip_serializing_if = "Option::is_none")]
            status: Option<&'a str>,
            #[serde(flatten)]
            details: std::collections::BTreeMap<&'a str, &'a crate::base::json::Json>,
        }

        crate::base::json::Json::from_value(&Response {
            reason: self.code.reason(),
            field: self.field.as_deref(),
            message: self.message.as_deref(),
            retry_after_ms: self.retry_after_ms,
            status: self.status,
            details: self
                .details
                .iter()
                .map(|(name, value)| (name.as_ref(), value))
                .collect(),
        })
    }
}

impl From<ErrorCode> for Refusal {
    fn from(code: ErrorCode) -> Self {
        Self::new(code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_unique_and_statuses_make_sense() {
        let mut reasons: Vec<_> = ErrorCode::ALL.iter().map(|code| code.reason()).collect();
        reasons.sort_unstable();
        reasons.dedup();
        assert_eq!(reasons.len(), ErrorCode::ALL.len());
        for code in ErrorCode::ALL {
            assert!((400..600).contains(&code.http_status()), "{code:?}");
            assert!(code.meaning().ends_with('.'), "{code:?}");
        }
    }

    #[test]
    fn a_message_names_its_field_once_and_as_it_was_sent() {
        let refusal = |message| Refusal::field(ErrorCode::InvalidPayload, "url", message);
        assert_eq!(
            refusal("must be given").message_or_default(),
            "`url` must be given"
        );
        assert_eq!(
            refusal("`url` must be given").message_or_default(),
            "`url` must be given"
        );

        assert_eq!(
            refusal("url: is missing").message_or_default(),
            "`url`: is missing"
        );
        assert_eq!(
            refusal("no such host").message_or_default(),
            "`url`: no such host"
        );
        assert_eq!(
            refusal("must be given")
                .for_field("callback_url")
                .message_or_default(),
            "`callback_url` must be given"
        );
    }

    #[test]
    fn a_refusal_says_only_what_it_knows() {
        assert_eq!(
            Refusal::new(ErrorCode::UnknownEvent).response().as_str(),
            r#"{"reason":"unknown_event"}"#
        );
        assert_eq!(
            Refusal::new(ErrorCode::AmountMismatch)
                .with_detail("expected", "90")
                .response()
                .as_str(),
            r#"{"reason":"amount_mismatch","expected":"90"}"#
        );

        assert_eq!(
            Refusal::rate_limited(5).response().as_str(),
            r#"{"reason":"rate_limited","retry_after_ms":5}"#
        );
    }
}
