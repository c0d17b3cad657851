//! The error codes of the realtime protocol at `/v1`. They are used in `error` frames and in HTTP
//! responses.

macro_rules! problems {
    ($($name:ident = $code:literal, $status:literal, $meaning:literal;)*) => {
        /// An error with a stable code. The connection stays open.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Problem {
            $(#[doc = $meaning] $name,)*
            /// `InvalidRequest`, with a sentence that names the field.
            Invalid(&'static str),
        }

        impl Problem {
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            #[must_use]
            pub const fn code(self) -> &'static str {
                match self { $(Self::$name => $code,)* Self::Invalid(_) => Self::InvalidRequest.code() }
            }

            /// The HTTP status of the error response.
            #[must_use]
            pub const fn http_status(self) -> u16 {
                match self { $(Self::$name => $status,)* Self::Invalid(_) => Self::InvalidRequest.http_status() }
            }

            /// What the code means, in a sentence.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* Self::Invalid(sentence) => sentence }
            }
        }
    };
}

problems! {
    MalformedMessage = "malformed_message", 400, "The frame is malformed. Send a JSON object with a `type`. If you include `requestId`, use a string of 1 to 128 characters.";
    UnknownType = "unknown_type", 400, "The frame's type is unknown. Use `subscribe`, `unsubscribe`, `publish`, `send`, `ping`, `acknowledge`, `done`, `release`, `renew`, `intervention` or `intervention_reply`.";
    InvalidChannel = "invalid_channel", 400, "The channel name is invalid. Use 1 to 256 characters, without control characters.";
    InvalidPeerId = "invalid_peer_id", 400, "The peer id is invalid. Use 1 to 128 bytes of printable characters.";
    ChannelNotAuthorized = "channel_not_authorized", 403, "The token or key does not allow this channel. Use a credential whose channel patterns include it.";
    ChannelReserved = "channel_reserved", 403, "Channel names that begin with `_metered/`, `_internal/` or `_system/` are reserved. Choose another name.";
    ChannelLimitExceeded = "channel_limit_exceeded", 429, "The connection has reached its channel limit. Unsubscribe from a channel first.";
    PeerNotFound = "peer_not_found", 404, "No peer with this id is connected. Check the id, or wait for the peer to connect.";
    MissingData = "missing_data", 400, "The `data` field is missing. To send no data, set it to null.";
    DataTooLarge = "data_too_large", 413, "The data is larger than 65536 bytes. Split it into smaller messages.";
    ActionNotPermitted = "action_not_permitted", 403, "The token or key does not allow this action. Use a credential that has the required permission.";
    OverMessageQuota = "over_message_quota", 429, "The app has used up its monthly message quota. Raise the quota, or wait until next month.";
    NotEnabled = "not_enabled", 409, "The request uses a feature that is disabled for this channel. Enable the feature for the channel's name prefix with `PUT /api/v1/apps/<id>/namespaces/<prefix>`.";
    QuotaExceeded = "quota_exceeded", 409, "The app's owner has reached the storage quota (limits.stored_bytes_per_owner_max). Delete data, or ask the operator to raise the quota.";
    HistoryFull = "history_full", 429, "Too many of the app's channels store message history. Reuse a channel, or wait for idle channels to expire.";
    PeerReserved = "peer_reserved", 403, "This peer id is reserved for an agent. Connect with that agent's key, or choose another id.";
    NoQuestion = "not_found", 404, "The question does not exist, or was sent to another peer. Check the question's id.";
    AlreadyAnswered = "already_answered", 409, "The question is closed: it was answered, was cancelled or has expired. Do not retry the answer.";
    NoSuchOption = "invalid_answer", 400, "The answer is not valid for this question. Send one of the question's options.";
    TooManyQuestions = "too_many_interventions", 429, "The app has reached its limit of open questions. Answer or cancel some questions first.";
    KeyMismatch = "idempotency_mismatch", 422, "This idempotency key was used for a request with other content. Use a new key for each new request.";
    ClaimLost = "claim_lost", 409, "This message is no longer assigned to you, so stop processing it. The message was already processed, or will be delivered again.";
    QueueFull = "queue_full", 429, "Too many messages are waiting for the app's subscriber groups. Retry after the subscribers have processed some messages.";
    RecipientBusy = "recipient_busy", 409, "The recipient has too many unfinished or stored messages from this sender, or 200 of them wait for the store. Send the message again later.";
    TooManyGroups = "too_many_groups", 429, "There are too many subscriber groups. The limit is 32 per channel and 10,000 per app. Join an existing \
     group, or wait for an empty group to expire after a day.";
    BackendError = "backend_error", 503, "The server's store is unavailable. Retry later.";
    InternalError = "internal_error", 500, "An internal server error occurred. Retry later.";
    InvalidRequest = "invalid_request", 400, "A field is missing, has the wrong type, or is out of range. Correct the field, and send the request again.";
    TooLarge = "invalid_request", 413, "The request body is too large. Send less data.";
    Unauthorized = "unauthorized", 401, "The key is missing, invalid or revoked. Send a secret key as `Authorization: Bearer sk_id_…:sk_secret_…`.";
    NotFound = "not_found", 404, "There is no such endpoint. Check the URL.";
    RateLimited = "rate_limited", 429, "The rate limit was exceeded. Retry in one second.";
}
