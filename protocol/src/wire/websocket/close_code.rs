//! The WebSocket close codes that this server sends. It never sends 1000, because Phoenix clients
//! up to 1.8.15 do not reconnect after that code. A node that is shutting down sends 1012, after
//! which all versions reconnect.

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

            /// Returns the number as text, for metric labels.
            #[must_use]
            pub const fn text(self) -> &'static str {
                match self { $(Self::$name => stringify!($number),)* }
            }

            /// Returns a description of when the code is sent.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }
        }
    };
}

close_codes! {
    Disconnected = 1001, "The credential was revoked or has expired, or an operator closed the socket. The realtime API also uses this code for a shutdown or a server error. Reconnect with a valid credential.";
    ProtocolError = 1002, "The client violated the WebSocket protocol, or was idle for too long. Reconnect, and send heartbeats.";
    InvalidText = 1007, "A text message was not valid UTF-8. Check the client's encoding.";
    TooBig = 1009, "A message was too large, or had too many fragments. Send smaller messages.";
    Undecodable = 1011, "Either the client's Phoenix message was invalid, or the server had an internal error. Check the close reason, and reconnect.";
    Restart = 1012, "The node is shutting down, or a connection to a hosted agent has to start again. Reconnect.";
    Overloaded = 1013, "The client read too slowly, or a hosted agent is unavailable or has reached a limit. Check the close reason, and reconnect.";
    InvalidToken = 4001, "The key or token for the realtime API is invalid or revoked. Reconnect with a different credential.";
    TokenExpired = 4002, "The token for the realtime API has expired. Reconnect with a new token.";
    OutOfReach = 4003, "The app's key allows none of this token's channels. Create a token with a channel that matches the key's `channel_patterns`.";
    TooManyConnections = 4010, "The app has reached its limit of connections to the realtime API. Reconnect after 30 seconds.";
    TooManyMessages = 4011, "The connection to the realtime API exceeded its rate limit. Reconnect, and send frames more slowly.";
    Removed = 4020, "The app closed your connection to the realtime API. Reconnect only if you still have access.";
    Unsupported = 4400, "The client tried to connect to a hosted agent with an option that Muster does not support. Read the close reason, and remove that option.";
    NoCredential = 4401, "The hosted agent requires a credential, and the client did not send one that grants access. Reconnect with a valid key or token.";
    ForeignClass = 4403, "Your host cannot register a class of hosted agents. Either another owner or project has a class with that name, or you have too many classes. Rename the class, or delete unused classes.";
    Replaced = 4409, "Another connection to the hosted agent has the same connection id. If both clients are in use, give each its own id.";
}

/// Returns whether a client may send this code. RFC 6455 §7.4 forbids the reserved codes on the
/// wire.
#[must_use]
pub fn may_be_received(number: u16) -> bool {
    matches!(number, 1000..=1003 | 1007..=1014 | 3000..=4999)
}
