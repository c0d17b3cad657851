//! The close codes this server sends. It never sends 1000, after which Phoenix clients up to 1.8.15 do not reconnect. A
//! draining node sends 1012, after which all versions do.

/// Why the server closes a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CloseCode {
    /// 1001: the credential was revoked, or an operator disconnected it.
    Disconnected,
    /// 1002: the peer broke the WebSocket protocol, or was silent too long.
    ProtocolError,
    /// 1007: text that is not UTF-8.
    InvalidText,
    /// 1009: a message larger than allowed.
    TooBig,
    /// 1011: an invalid Phoenix message, or an internal error.
    Undecodable,
    /// 1012: the node is going away; connect again.
    Restart,
    /// 1013: the client reads too slowly.
    Overloaded,
    /// 4001: at `/v1`, a key or token that is invalid or no longer active.
    InvalidToken,
    /// 4002: at `/v1`, a token that has expired.
    TokenExpired,
    /// 4003: at `/v1`, a token for channels outside its key's scope.
    OutOfReach,
    /// 4010: at `/v1`, the app's connection limit is exceeded.
    TooManyConnections,
    /// 4011: at `/v1`, more frames than a connection may send.
    TooManyMessages,
    /// 4020: at `/v1`, disconnected by the app.
    Removed,
    /// 4400: at `/agents`, a transport that is not served.
    Unsupported,
    /// 4401: the agent's class demands a credential.
    NoCredential,
    /// 4403: a host declared a class that belongs to someone else.
    ForeignClass,
}

impl CloseCode {
    pub const ALL: &'static [Self] = &[
        Self::Disconnected,
        Self::ProtocolError,
        Self::InvalidText,
        Self::TooBig,
        Self::Undecodable,
        Self::Restart,
        Self::Overloaded,
        Self::InvalidToken,
        Self::TokenExpired,
        Self::OutOfReach,
        Self::TooManyConnections,
        Self::TooManyMessages,
        Self::Removed,
        Self::Unsupported,
        Self::NoCredential,
        Self::ForeignClass,
    ];

    /// The number on the wire.
    #[must_use]
    pub const fn number(self) -> u16 {
        match self {
            Self::Disconnected => 1001,
            Self::ProtocolError => 1002,
            Self::InvalidText => 1007,
            Self::TooBig => 1009,
            Self::Undecodable => 1011,
            Self::Restart => 1012,
            Self::Overloaded => 1013,
            Self::InvalidToken => 4001,
            Self::TokenExpired => 4002,
            Self::OutOfReach => 4003,
            Self::TooManyConnections => 4010,
            Self::TooManyMessages => 4011,
            Self::Removed => 4020,
            Self::Unsupported => 4400,
            Self::NoCredential => 4401,
            Self::ForeignClass => 4403,
        }
    }

    /// The number as text, for labels.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::Disconnected => "1001",
            Self::ProtocolError => "1002",
            Self::InvalidText => "1007",
            Self::TooBig => "1009",
            Self::Undecodable => "1011",
            Self::Restart => "1012",
            Self::Overloaded => "1013",
            Self::InvalidToken => "4001",
            Self::TokenExpired => "4002",
            Self::OutOfReach => "4003",
            Self::TooManyConnections => "4010",
            Self::TooManyMessages => "4011",
            Self::Removed => "4020",
            Self::Unsupported => "4400",
            Self::NoCredential => "4401",
            Self::ForeignClass => "4403",
        }
    }

    /// When it is sent, in a sentence.
    #[must_use]
    pub const fn meaning(self) -> &'static str {
        match self {
            Self::Disconnected => {
                "The credential was revoked or has expired, or an operator closed the socket."
            }
            Self::ProtocolError => "The peer broke the WebSocket protocol, or sent nothing for too long.",
            Self::InvalidText => "A text message was not UTF-8.",
            Self::TooBig => "A message was larger, or in more fragments, than allowed.",
            Self::Undecodable => "An invalid Phoenix message, or an internal server error.",
            Self::Restart => "The node is going away; connect again.",
            Self::Overloaded => "The client read too slowly.",
            Self::InvalidToken => {
                "At /v1: the key or token is invalid or revoked; do not retry with the same one."
            }
            Self::TokenExpired => "At /v1: the token has expired; come back with a new one.",
            Self::OutOfReach => "At /v1: the token names no channel that its key reaches.",
            Self::TooManyConnections => {
                "At /v1: the app has reached its connection limit; reconnect after 30 seconds."
            }
            Self::TooManyMessages => "At /v1: the connection sent more frames than it may.",
            Self::Removed => "At /v1: the app has disconnected the peer.",
            Self::Unsupported => {
                "At /agents: the client asked for a transport or a sub-agent, which are not served."
            }
            Self::NoCredential => {
                "At /agents: the class demands a key, token or session, and none was shown."
            }
            Self::ForeignClass => {
                "At /socket/host: a class belongs to somebody else, or its owner has too many."
            }
        }
    }
}

/// Whether a peer may send this code (RFC 6455 §7.4): the reserved ones must not appear on the wire.
#[must_use]
pub fn may_be_received(number: u16) -> bool {
    matches!(number, 1000..=1003 | 1007..=1014 | 3000..=4999)
}
