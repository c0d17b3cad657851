//! What can go wrong, as clients see it: a code in an `error` frame, and in the answer to a request.

macro_rules! problems {
    ($($name:ident = $code:literal, $status:literal, $meaning:literal;)*) => {
        /// A refusal with a stable name. The connection stays open.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Problem {
            $(#[doc = $meaning] $name,)*
        }

        impl Problem {
            /// All of them.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Its name.
            #[must_use]
            pub const fn code(self) -> &'static str {
                match self { $(Self::$name => $code,)* }
            }

            /// The HTTP status of an answer.
            #[must_use]
            pub const fn http_status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }

            /// What it means, in a sentence.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }
        }
    };
}

problems! {
    MalformedMessage = "malformed_message", 400, "The frame is no JSON object with a type, or its requestId is no text of 1 to 128 characters.";
    UnknownType = "unknown_type", 400, "The type is none of subscribe, unsubscribe, publish, send, ping, done, release, renew, intervention and intervention_reply.";
    InvalidChannel = "invalid_channel", 400, "The name of a channel is a text of 1 to 256 characters, none of them a control character.";
    InvalidPeerId = "invalid_peer_id", 400, "A peer's id has 1 to 128 characters of printable ASCII.";
    ChannelNotAuthorized = "channel_not_authorized", 403, "The token or the key does not allow this channel.";
    ChannelReserved = "channel_reserved", 403, "Names that begin with _metered/, _internal/ or _system/ are the server's own.";
    ChannelLimitExceeded = "channel_limit_exceeded", 429, "The connection has as many channels as it may; unsubscribe from one first.";
    PeerNotFound = "peer_not_found", 404, "No such peer is connected.";
    MissingData = "missing_data", 400, "There is no data; null is data, too.";
    DataTooLarge = "data_too_large", 413, "The data has more than 65536 bytes.";
    ActionNotPermitted = "action_not_permitted", 403, "The token or the key does not allow this action.";
    OverMessageQuota = "over_message_quota", 429, "The app has sent as many messages as it may this month.";
    NotEnabled = "not_enabled", 409, "The channel's namespace does not have it: turn it on by PUT /api/v1/apps/<id>/namespaces/<prefix>.";
    HistoryFull = "history_full", 429, "The app keeps the messages of as many channels as it may; those that are quiet make room in time.";
    PeerReserved = "peer_reserved", 403, "The app is bound to agents: an agent's peer id is had with its own key alone.";
    NoQuestion = "not_found", 404, "There is no such question to this peer.";
    AlreadyAnswered = "already_answered", 409, "The question has another answer, was taken back, or its time is over.";
    NoSuchOption = "invalid_answer", 400, "The answer is none of the question's options.";
    TooManyQuestions = "too_many_interventions", 429, "The app has as many open questions as it may.";
    ClaimLost = "claim_lost", 409, "This delivery is over: its message is done, or has gone back to the group.";
    QueueFull = "queue_full", 429, "As many messages wait for the app's groups as may.";
    TooManyGroups = "too_many_groups", 429, "The channel has 32 groups with slots, or the app 10,000; one ends a day after its last member.";
    BackendError = "backend_error", 503, "The server's store is away; try again.";
    InternalError = "internal_error", 500, "The server had a fault.";
    InvalidRequest = "invalid_request", 400, "A field is missing, has another type than it must, or is out of bounds.";
    TooLarge = "invalid_request", 413, "The body is larger than allowed.";
    Unauthorized = "unauthorized", 401, "Show a secret key as Authorization: Bearer sk_id_…:sk_secret_…; this one is none, or is revoked.";
    NotFound = "not_found", 404, "There is no such endpoint.";
    RateLimited = "rate_limited", 429, "Too many requests; come back in a second.";
}
