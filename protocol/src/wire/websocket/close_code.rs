//! The close codes this server sends. It never sends 1000, after which Phoenix clients up to 1.8.15 do not reconnect. A
//! draining node sends 1012, after which all versions do.

macro_rules! close_codes {
    ($($name:ident = $number:literal, $meaning:literal;)*) => {
        /// Why the server closes a socket.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum CloseCode {
            $(#[doc = $meaning] $name,)*
        }

        impl CloseCode {
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The number on the wire.
            #[must_use]
            pub const fn number(self) -> u16 {
                match self { $(Self::$name => $number,)* }
            }

            /// The number as text, for labels.
            #[must_use]
            pub const fn text(self) -> &'static str {
                match self { $(Self::$name => stringify!($number),)* }
            }

            /// When the code is sent, in a sentence.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }
        }
    };
}

close_codes! {
    Disconnected = 1001, "The credential was revoked or has expired, or an operator closed the socket.";
    ProtocolError = 1002, "The peer broke the WebSocket protocol, or sent nothing for too long.";
    InvalidText = 1007, "A text message was not UTF-8.";
    TooBig = 1009, "A message was larger, or in more fragments, than allowed.";
    Undecodable = 1011, "An invalid Phoenix message, or an internal server error.";
    Restart = 1012, "The node is going away; connect again.";
    Overloaded = 1013, "The client read too slowly.";
    InvalidToken = 4001, "At /v1: the key or token is invalid or revoked; do not retry with the same one.";
    TokenExpired = 4002, "At /v1: the token has expired; come back with a new one.";
    OutOfReach = 4003, "At /v1: the token names no channel that its key reaches.";
    TooManyConnections = 4010, "At /v1: the app has reached its connection limit; reconnect after 30 seconds.";
    TooManyMessages = 4011, "At /v1: the connection sent more frames than it may.";
    Removed = 4020, "At /v1: the app has disconnected the peer.";
    Unsupported = 4400, "At /agents: the client asked for a transport or a sub-agent, which are not served.";
    NoCredential = 4401, "At /agents: the class demands a key, token or session, and none was shown.";
    ForeignClass = 4403, "At /socket/host: a class belongs to somebody else, or its owner has too many.";
}

/// Whether a peer may send this code (RFC 6455 §7.4): the reserved ones must not appear on the wire.
#[must_use]
pub fn may_be_received(number: u16) -> bool {
    matches!(number, 1000..=1003 | 1007..=1014 | 3000..=4999)
}
