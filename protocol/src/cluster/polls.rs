//! The messages that forward long-poll requests between nodes. A long-poll session lives on one
//! node, but its requests may arrive at any node. They are forwarded to the session's node, which
//! also authorises them. A response is matched to its request by number.

use serde::{Deserialize, Serialize};

use crate::base::raw_bytes;

/// A message about one forwarded request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedPoll {
    /// Unique among the forwarding node's requests.
    pub number: u64,
    #[serde(rename = "what")]
    pub message: PollPeerMessage,
}

/// The content of a message between two nodes about a forwarded long-poll request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PollPeerMessage {
    /// A forwarded request, sent to the session's node.
    #[serde(rename = "Ask")]
    Request(ForwardedRequest),
    /// Tells the session's node to cancel the request, because the client has disconnected.
    #[serde(rename = "GivenUp")]
    Cancel,
    /// The response from the session's node.
    #[serde(rename = "Answer")]
    Response(ForwardedResponse),
}

/// The parts of a request that the session's node needs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedRequest {
    /// The session token that the client presented.
    pub token: String,
    /// The requested socket path.
    pub mount: String,
    /// Hash of the client's credential, if it presented one.
    #[serde(rename = "shown")]
    pub credential_hash: Option<[u8; 32]>,
    pub request: LongpollRequest,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LongpollRequest {
    Poll,
    Post {
        /// Whether the body has one message per line.
        lines: bool,
        #[serde(with = "raw_bytes")]
        body: Vec<u8>,
    },
}

/// The response to a forwarded request.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardedResponse {
    /// A response body with zero or more messages.
    Body(#[serde(with = "raw_bytes")] Vec<u8>),
    /// A long-poll status without messages.
    #[serde(rename = "Outcome")]
    Status(u16),
    /// There is no such session, or it belongs to another client.
    Gone,
}

// These implementations keep tokens and messages out of the logs.
impl std::fmt::Debug for ForwardedRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ForwardedRequest")
            .field("mount", &self.mount)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for ForwardedResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Body(body) => write!(f, "Body of {} bytes", body.len()),
            Self::Status(status) => write!(f, "Outcome({status})"),
            Self::Gone => f.write_str("Gone"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::NodeMessage;

    #[test]
    fn requests_and_answers_arrive_as_they_left_and_show_no_secret() {
        let asked = |request| {
            PollPeerMessage::Request(ForwardedRequest {
                token: "secret".into(),
                mount: "/socket".into(),
                credential_hash: Some([7; 32]),
                request,
            })
        };

        for what in [
            asked(LongpollRequest::Poll),
            asked(LongpollRequest::Post {
                lines: true,
                body: vec![0, 255, b'\n'],
            }),
            PollPeerMessage::Cancel,
            PollPeerMessage::Response(ForwardedResponse::Body(b"{}".to_vec())),
            PollPeerMessage::Response(ForwardedResponse::Status(408)),
            PollPeerMessage::Response(ForwardedResponse::Gone),
        ] {
            let message = NodeMessage::Poll(ForwardedPoll {
                number: 9,
                message: what,
            });
            assert_eq!(
                NodeMessage::decode(&message.encode().unwrap()).unwrap(),
                message
            );
            assert!(!format!("{message:?}").contains("secret"));
        }
    }
}
