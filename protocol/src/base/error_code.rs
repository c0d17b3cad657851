//! All error codes that clients see. `docs/errors.md` is generated from this table, and a test compares the two.

use std::borrow::Cow;

use serde::{Serialize, Serializer};

macro_rules! error_codes {
    ($($(#[$doc:meta])* $name:ident = $reason:literal, $rest:literal, $status:literal, $retryable:literal, $meaning:literal;)*) => {
        /// A refusal with a stable name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum ErrorCode {
            $(#[doc = $meaning] $(#[$doc])* $name,)*
        }

        impl ErrorCode {
            /// All codes, in the order of the table.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The `reason` of a refused channel event.
            #[must_use]
            pub const fn reason(self) -> &'static str {
                match self { $(Self::$name => $reason,)* }
            }

            /// The `code` in a REST answer's `errors`.
            #[must_use]
            pub const fn rest_code(self) -> &'static str {
                match self { $(Self::$name => $rest,)* }
            }

            /// The HTTP status of a REST answer.
            #[must_use]
            pub const fn http_status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }

            /// Whether the same request can succeed later without a change.
            #[must_use]
            pub const fn retryable(self) -> bool {
                match self { $(Self::$name => $retryable,)* }
            }

            /// What the code means, in a sentence.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }
        }
    };
}

error_codes! {
    UnmatchedTopic = "unmatched topic", "NOT_FOUND", 404, false, "No such topic on this socket, or the topic is not joined.";
    UnknownEvent = "unknown_event", "NOT_FOUND", 404, false, "The channel has no such event.";
    TooManyChannels = "too many channels joined", "RATE_LIMIT_EXCEEDED", 429, false, "The socket has reached its limit of joined topics.";
    JoinCrashed = "join crashed", "INTERNAL_ERROR", 500, true, "The join failed because of a server error.";
    ChannelCrash = "channel_crash", "INTERNAL_ERROR", 500, true, "The channel failed because of a server error; join again.";
    ReaderStalled = "reader_stalled", "TIMEOUT", 408, true, "The client stopped reading for too long; join again.";
    Unauthenticated = "unauthenticated", "UNAUTHORIZED", 401, false, "No credential, or one that is unknown, revoked or expired.";
    Unauthorized = "unauthorized", "FORBIDDEN", 403, false, "The credential does not allow this; also the answer for things that do not exist, where existence is private.";
    Forbidden = "forbidden", "FORBIDDEN", 403, false, "The credential does not allow this.";
    NotFound = "not_found", "NOT_FOUND", 404, false, "The resource does not exist, or it is not yours.";
    RouteNotFound = "route_not_found", "ROUTE_NOT_FOUND", 404, false, "There is no such endpoint.";
    MethodNotAllowed = "method_not_allowed", "METHOD_NOT_ALLOWED", 405, false, "The endpoint does not take this method.";
    MalformedRequest = "malformed_request", "MALFORMED_REQUEST", 400, false, "The request is not valid HTTP, UTF-8 or JSON, or nests too deep.";
    UnsupportedMediaType = "unsupported_media_type", "UNSUPPORTED_MEDIA_TYPE", 415, false, "The body is not JSON, or uses an unsupported encoding; the message says what to send.";
    PayloadTooLarge = "payload_too_large", "PAYLOAD_TOO_LARGE", 413, false, "The body is larger than allowed.";
    RequestTimeout = "request_timeout", "TIMEOUT", 408, true, "The request did not arrive in time.";
    InvalidPayload = "invalid_payload", "VALIDATION_ERROR", 422, false, "A field is missing, has the wrong type, or is out of bounds.";
    InvalidKind = "invalid_kind", "VALIDATION_ERROR", 422, false, "A chunk's kind is \"chat\" or \"artifact\".";
    InvalidContent = "invalid_content", "VALIDATION_ERROR", 422, false, "A chunk's content is a string within the size limit.";
    InvalidPeriod = "invalid_period", "VALIDATION_ERROR", 422, false, "Unknown period; `periods` lists the valid ones.";
    UnknownMetric = "unknown_metric", "VALIDATION_ERROR", 422, false, "Unknown metric; `metrics` lists the valid ones.";
    InvalidAmount = "invalid_amount", "INVALID_AMOUNT", 422, false, "An amount must be a non-negative decimal number with at most six fraction digits.";
    NoPublicKey = "no_public_key", "VALIDATION_ERROR", 422, false, "The agent has no public key, so it cannot sign.";
    InvalidSignature = "invalid_signature", "VALIDATION_ERROR", 422, false, "The signature does not match; `expected_statement` is the text that it is compared with, never one to sign.";
    AlreadyExists = "already_exists", "ALREADY_EXISTS", 409, false, "A resource with that name already exists.";
    LimitReached = "limit_reached", "LIMIT_REACHED", 409, false, "The limit for this kind of resource has been reached.";
    QuotaExceeded = "quota_exceeded", "QUOTA_EXCEEDED", 409, false, "The owner's stored data has reached its quota, so new work is refused until some is deleted.";
    ErasureBlocked = "erasure_blocked", "ERASURE_BLOCKED", 409, false, "It cannot be deleted yet; `open_tasks`, `escrow`, `balances` or `payment_channels` name what has to end first.";
    ClaimLost = "claim_lost", "CLAIM_LOST", 409, false, "This attempt at the task is over; stop working on it. `attempt` is the newest.";
    ClaimRequired = "claim_required", "CLAIM_REQUIRED", 409, false, "The call has to name the `attempt` that came with the claim.";
    AlreadyAnswered = "already_answered", "ALREADY_ANSWERED", 409, false, "The `question` has another answer already; the first one counts.";
    ConversationBusy = "conversation_busy", "CONVERSATION_BUSY", 409, false, "A turn of the conversation is still open.";
    TaskTaken = "task_taken", "TASK_TAKEN", 409, false, "The task cannot be claimed now: somebody has it, it is delayed, or this worker has just had it.";
    OpenLimitReached = "open_limit_reached", "OPEN_LIMIT_REACHED", 409, false, "The task was not created, because the `rule` allows only `open` such tasks at once. Submit it again when one has ended.";
    HeldByRule = "held_by_rule", "HELD_BY_RULE", 409, false, "The task may not begin now, because the `rule` of its owner has no room for it.";
    BudgetSpent = "budget_spent", "BUDGET_SPENT", 409, false, "The task may use no more, because its budget or that of a `rule` is spent.";
    TaskNotActive = "task_not_active", "TASK_NOT_ACTIVE", 409, false, "The task is not in a state that allows this; `status` says which it is in.";
    TaskEnded = "task_ended", "TASK_ENDED", 410, false, "The task has completed or was cancelled, so it takes no more events.";
    HiringNotActive = "hiring_not_active", "HIRING_NOT_ACTIVE", 409, false, "The hiring is not in a state that allows this; `status` says which it is in.";
    SessionExpired = "session_expired", "SESSION_EXPIRED", 409, false, "The negotiation has timed out or reached its limit of offers.";
    SessionNotOpen = "session_not_open", "SESSION_NOT_OPEN", 409, false, "The negotiation has ended; `status` says how.";
    RoundLimitReached = "round_limit_reached", "ROUND_LIMIT_REACHED", 409, false, "The negotiation reached its limit of offers and has ended.";
    OffersIncomplete = "offers_incomplete", "OFFERS_INCOMPLETE", 409, false, "The other side has no signed offer to accept, or your own offer is not signed.";
    CannotAcceptOwnMove = "cannot_accept_own_move", "CANNOT_ACCEPT_OWN_MOVE", 409, false, "You made the latest offer, so only the other side can accept.";
    AgreementUsed = "agreement_used", "AGREEMENT_USED", 409, false, "The agreement has paid for another task, or another open task uses it.";
    AmountExceedsMaximum = "amount_exceeds_maximum", "INVALID_AMOUNT", 422, false, "The amount is above twice the provider's base price; `max` says how much that is.";
    AmountMismatch = "amount_mismatch", "INVALID_AMOUNT", 422, false, "The amount is wrong; `expected` gives the required one.";
    InsufficientBalance = "insufficient_balance", "INSUFFICIENT_BALANCE", 422, false, "The balance is too low; `available` gives the amount that can be spent.";
    InvalidNonce = "invalid_nonce", "INVALID_NONCE", 409, false, "The nonce is not the next one; `expected` says which that is. Nothing was moved.";
    TransferPending = "transfer_pending", "TRANSFER_PENDING", 409, false, "A transfer waits for its acknowledgement; one at a time.";
    NoTransferPending = "no_transfer_pending", "NO_TRANSFER_PENDING", 409, false, "No transfer waits for an acknowledgement.";
    ChannelNotOpen = "channel_not_open", "CHANNEL_NOT_OPEN", 409, false, "The payment channel is not in a state that allows this; `status` says which it is in.";
    ChannelDisputed = "channel_disputed", "DISPUTE_OPEN", 409, false, "The payment channel is disputed: nothing moves until the dispute is resolved.";
    SeqConflict = "seq_conflict", "SEQ_CONFLICT", 409, false, "Different content was already sent with this seq.";
    StreamComplete = "stream_complete", "STREAM_COMPLETE", 409, false, "The stream is already complete, with the given `checksum` and `total_size`.";
    StreamTooLarge = "stream_too_large", "LIMIT_REACHED", 409, false, "The stream has reached `max_bytes` or `max_chunks`.";
    FileDamaged = "file_damaged", "FILE_DAMAGED", 410, false, "A part of this file is damaged, or missing from the store or the bucket.";
    RangeNotSatisfiable = "range_not_satisfiable", "RANGE_NOT_SATISFIABLE", 416, false, "The range begins after the end of the file, which has `size` bytes.";
    StreamRestored = "stream_restored", "STREAM_RESTORED", 410, false, "The store was restored from a backup, so this position in the stream may no longer be valid. Discard what you have read, and read the stream from its start.";
    ChunksLost = "chunks_lost", "CHUNKS_LOST", 410, false, "The store has lost chunks of this stream through damage. The task's own result is not affected.";
    MissingChunks = "missing_chunks", "MISSING_CHUNKS", 409, false, "Chunks are missing; `seqs` names them, the first if there are many, and `count` says how many. The stream stays open.";
    ChecksumMismatch = "checksum_mismatch", "CHECKSUM_MISMATCH", 409, false, "The received data does not match: `expected` and `actual` are the checksums, `size` the bytes received. The stream stays open.";
    StaleCheckpoint = "stale_checkpoint", "STALE_CHECKPOINT", 409, false, "There is a newer checkpoint; `seq` says which.";
    IdempotencyPending = "idempotency_pending", "IDEMPOTENCY_PENDING", 409, true, "A request with this idempotency key is still running; retry to get its response.";
    IdempotencyMismatch = "idempotency_mismatch", "IDEMPOTENCY_MISMATCH", 422, false, "This idempotency key was used for a different request.";
    AnswerNotKept = "answer_not_kept", "IDEMPOTENCY_ANSWER_NOT_KEPT", 409, false, "The request already ran with this key, but its response was too large to store, held a secret, or was erased. `answer_status` gives its status.";
    MessageNotActive = "message_not_active", "MESSAGE_NOT_ACTIVE", 409, false, "The message is not in a state that allows this; `status` says which it is in.";
    CapabilityMismatch = "capability_mismatch", "CAPABILITY_MISMATCH", 422, false, "The recipient lacks required capabilities; `missing` lists them.";
    WebhookDisabled = "webhook_disabled", "WEBHOOK_DISABLED", 409, false, "The webhook was disabled after days of failed deliveries; remove it and add it again.";
    HandoffNotActive = "handoff_not_active", "HANDOFF_NOT_ACTIVE", 409, false, "The handoff is not in a state that allows this; `status` says which it is in.";
    ProtocolVersionIncompatible = "protocol_version_incompatible", "PROTOCOL_VERSION_INCOMPATIBLE", 422, false, "The two agents have no such protocol version in common; `yours` and `theirs` say which each speaks.";
    ProtocolVersionBlocked = "protocol_version_blocked", "PROTOCOL_VERSION_BLOCKED", 426, false, "The protocol version is not served any more; `sunset_at` says since when.";
    AgentUnavailable = "agent_unavailable", "AGENT_UNAVAILABLE", 503, true, "The agent is suspended, banned or not active.";
    RateLimited = "rate_limited", "RATE_LIMIT_EXCEEDED", 429, true, "Rate limit exceeded; retry after `retry_after_ms`.";
    Overloaded = "overloaded", "OVERLOADED", 503, true, "The node is at capacity; retry later.";
    Starting = "starting", "STARTING", 503, true, "The node is starting: it opens its store, and migrates it after an update; then it takes work.";
    UpgradePending = "upgrade_pending", "UPGRADE_PENDING", 503, true, "This feature is unavailable until every node is upgraded, and the upgrade is finalized with `muster store finalize`. An older node counts until a minute after it has stopped.";
    Draining = "draining", "DRAINING", 503, true, "The node is shutting down; another one takes over.";
    StoreUnavailable = "store_unavailable", "STORE_UNAVAILABLE", 503, true, "The store cannot be reached or written now. A write that was under way when it failed may have taken effect.";
    OwnerUnreachable = "owner_unreachable", "OWNER_UNREACHABLE", 503, true, "The node that holds this stream cannot be reached now; send it again under the same idempotency key.";
    Internal = "internal_error", "INTERNAL_ERROR", 500, true, "Internal server error.";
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
    /// The retry delay, for `rate_limited`.
    pub retry_after_ms: Option<u64>,
    /// The resource's current status, for `…_not_active`.
    pub status: Option<&'static str>,
    /// Extra fields of the response, such as `expected` or `max`.
    pub details: Vec<(Cow<'static, str>, crate::base::json::Json)>,
}

/// A message that begins with one of these continues the name of its field.
const VERBS: [&str; 5] = ["must ", "is ", "has ", "cannot ", "needs "];

impl Refusal {
    #[must_use]
    pub const fn new(code: ErrorCode) -> Self {
        Self { code, field: None, message: None, retry_after_ms: None, status: None, details: Vec::new() }
    }

    /// With a message in place of the code's general meaning.
    #[must_use]
    pub fn saying(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { message: Some(message.into()), ..Self::new(code) }
    }

    /// An invalid field. The message is the rest of a sentence about it (`must be …`), or a sentence of its own; the
    /// field's name is put before it.
    #[must_use]
    pub fn field(code: ErrorCode, field: &'static str, message: impl Into<String>) -> Self {
        Self::saying(code, message).named(field)
    }

    /// Reports the field under the name the client used, in the message too.
    #[must_use]
    pub fn named(mut self, field: impl Into<Cow<'static, str>>) -> Self {
        let field = field.into();
        let said = self.sentence();
        let rest = |name: &str| said.strip_prefix(name).filter(|rest| rest.starts_with([' ', ':']));
        let message = match self.field.as_deref().and_then(rest).or_else(|| rest(&field)) {
            Some(rest) => format!("{field}{rest}"),
            None if VERBS.iter().any(|verb| said.starts_with(verb)) => format!("{field} {said}"),
            None => format!("{field}: {said}"),
        };
        (self.field, self.message) = (Some(field), Some(message));
        self
    }

    /// Places the refused field below `path`, for a value that is part of a larger document.
    #[must_use]
    pub fn below(self, path: &str) -> Self {
        let field = self.field.as_ref().map_or_else(|| path.to_owned(), |field| format!("{path}.{field}"));
        self.named(field)
    }

    /// A payload that is invalid as a whole.
    #[must_use]
    pub fn invalid(message: impl Into<String>) -> Self {
        Self { message: Some(message.into()), ..Self::new(ErrorCode::InvalidPayload) }
    }

    #[must_use]
    pub fn rate_limited(retry_after_ms: u64) -> Self {
        Self { retry_after_ms: Some(retry_after_ms), ..Self::new(ErrorCode::RateLimited) }
    }

    /// A task or hiring in the wrong state.
    #[must_use]
    pub fn wrong_status(code: ErrorCode, status: &'static str) -> Self {
        Self { status: Some(status), ..Self::new(code) }
    }

    /// Adds a detail.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: &(impl Serialize + ?Sized)) -> Self {
        self.details.push((Cow::Borrowed(name), crate::base::json::Json::of(value)));
        self
    }

    /// Whether the refusal is about the request's content, rather than about its sender or its time.
    #[must_use]
    pub const fn is_of_content(&self) -> bool {
        matches!(self.code.http_status(), 400 | 413 | 415 | 422)
    }

    /// The message, or else what the code means.
    #[must_use]
    pub fn sentence(&self) -> &str {
        self.message.as_deref().unwrap_or(self.code.meaning())
    }

    /// The payload of a channel's error reply: `{"reason": …}` plus any details.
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
        crate::base::json::Json::of(&Response {
            reason: self.code.reason(),
            field: self.field.as_deref(),
            message: self.message.as_deref(),
            retry_after_ms: self.retry_after_ms,
            status: self.status,
            details: self.details.iter().map(|(name, value)| (name.as_ref(), value)).collect(),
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
        assert_eq!(refusal("must be given").sentence(), "url must be given");
        assert_eq!(refusal("url: is missing").sentence(), "url: is missing");
        assert_eq!(refusal("no such host").sentence(), "url: no such host");
        assert_eq!(refusal("must be given").named("callback_url").sentence(), "callback_url must be given");
    }

    #[test]
    fn a_refusal_says_only_what_it_knows() {
        assert_eq!(
            Refusal::new(ErrorCode::UnknownEvent).response().as_str(),
            r#"{"reason":"unknown_event"}"#
        );
        assert_eq!(
            Refusal::new(ErrorCode::AmountMismatch).with("expected", "90").response().as_str(),
            r#"{"reason":"amount_mismatch","expected":"90"}"#
        );
        assert_eq!(
            Refusal::rate_limited(5).response().as_str(),
            r#"{"reason":"rate_limited","retry_after_ms":5}"#
        );
    }
}
