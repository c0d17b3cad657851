//! The parts of Phoenix's long-polling transport that need no I/O: session tokens, POST parsing,
//! response encoding and session expiry.
//!
//! A client exchanges the same messages as over a WebSocket, but receives them with GET and sends
//! them with POST. The server encodes all output as WebSocket frames, so that one encoding serves
//! both transports. This module unwraps those frames into the response to a GET.

use std::borrow::Cow;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use smol_str::SmolStr;
use subtle::ConstantTimeEq;

use super::handshake::BASE64;
use crate::base::node_key::is_valid_name;
use crate::wire::websocket::encoder::ServerFrameHeader;
use crate::wire::websocket::{CloseCode, Opcode, ProtocolError, encoder};

/// Header for the session token. Takes precedence over the `token` parameter.
pub const TOKEN_HEADER: &str = "x-phoenix-longpoll-token";
/// The header in which a long-polling client sends its credential, without any encoding. (A
/// WebSocket client sends its credential as a base64-encoded sub-protocol instead.)
pub const AUTH_TOKEN_HEADER: &str = "x-phoenix-authtoken";
/// Content type of a POST with a message on each line.
pub const LINES_TYPE: &str = "application/x-ndjson";

pub type SessionId = [u8; 16];

/// Identifies and authenticates a session with a random 128-bit id and a 128-bit secret. In a
/// cluster, the token also names the node that serves the session.
#[derive(Clone)]
pub struct LongpollToken {
    id: SessionId,
    secret: [u8; 16],
    node: Option<SmolStr>,
}

impl LongpollToken {
    /// Creates a token from fresh random bytes.
    #[must_use]
    pub fn generate(entropy: [u8; 32]) -> Self {
        let mut token = Self {
            id: [0; 16],
            secret: [0; 16],
            node: None,
        };
        token.id.copy_from_slice(&entropy[..16]);
        token.secret.copy_from_slice(&entropy[16..]);
        token
    }

    /// Sets the session's node.
    #[must_use]
    pub fn with_node(self, node: SmolStr) -> Self {
        Self {
            node: Some(node),
            ..self
        }
    }

    /// Parses a client's token. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (text, node) = match text.split_once('.') {
            Some((text, node)) if is_valid_name(node) => (text, Some(node.into())),
            Some(_) => return None,
            None => (text, None),
        };
        let mut bytes = [0; 32];

        // An overlong token overflows the buffer and fails to decode.
        let decoded_len = URL_SAFE_NO_PAD.decode_slice(text, &mut bytes).ok()?;
        (decoded_len == bytes.len()).then(|| Self {
            node,
            ..Self::generate(bytes)
        })
    }

    /// The session's node, as claimed by the client.
    #[must_use]
    pub fn node(&self) -> Option<&SmolStr> {
        self.node.as_ref()
    }

    #[must_use]
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// Compares id and secret in constant time.
    #[must_use]
    pub fn matches(&self, presented: &Self) -> bool {
        (self.id.ct_eq(&presented.id) & self.secret.ct_eq(&presented.secret)).into()
    }

    /// Returns the token to send with the response that has this number. The client presents the
    /// token in its next poll, which proves that the response has arrived.
    ///
    /// The number is mixed into the secret, so all tokens have the same format.
    #[must_use]
    pub fn for_response(&self, number: u32) -> Self {
        let mut token = self.clone();
        for (byte, mask) in token.secret.iter_mut().zip(number.to_be_bytes()) {
            *byte ^= mask;
        }
        token
    }

    /// Returns the number of the response that carried the token `presented`. Returns `None` if the
    /// token does not belong to this session, or if the number is higher than `last_sent`.
    #[must_use]
    pub fn response_number(&self, presented: &Self, last_sent: u32) -> Option<u32> {
        let mask = std::array::from_fn(|index| self.secret[index] ^ presented.secret[index]);
        let number = u32::from_be_bytes(mask);
        (self.for_response(number).matches(presented) && number <= last_sent).then_some(number)
    }

    /// Returns the text that is sent to the client, which includes the secret.
    #[must_use]
    pub fn reveal(&self) -> String {
        let mut text = URL_SAFE_NO_PAD.encode([self.id, self.secret].concat());
        if let Some(node) = &self.node {
            text.push('.');
            text.push_str(node);
        }
        text
    }
}

impl fmt::Debug for LongpollToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}

/// Returns the session token in a query, and the query without that token.
///
/// The query may have two `token` parameters, because an application can pass its own parameter
/// with that name. The application's parameter must stay in the query. Phoenix clients append the
/// session token last, so the query is searched from the end.
#[must_use]
pub fn split_query(query: &str) -> (Option<LongpollToken>, Cow<'_, str>) {
    let segments: Vec<&str> = query.split('&').collect();
    let found = segments
        .iter()
        .enumerate()
        .rev()
        .find_map(|(index, segment)| {
            let text = segment.strip_prefix("token=")?;
            Some((index, LongpollToken::parse(text)?))
        });
    match found {
        None => (None, Cow::Borrowed(query)),
        Some((index, token)) => {
            let rest: Vec<&str> = [&segments[..index], &segments[index + 1..]].concat();
            (Some(token), Cow::Owned(rest.join("&")))
        }
    }
}

/// The format of a POST's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PostBodyFormat {
    /// Each line is a message.
    Lines,
    /// The entire body is one message.
    SingleMessage,
}

impl PostBodyFormat {
    /// Chooses the format from the content type, ignoring parameters such as `charset`.
    #[must_use]
    pub fn from_content_type(content_type: Option<&str>) -> Self {
        let media_type = content_type
            .and_then(|value| value.split(';').next())
            .unwrap_or_default()
            .trim();
        if media_type.eq_ignore_ascii_case(LINES_TYPE) {
            Self::Lines
        } else {
            Self::SingleMessage
        }
    }
}

/// One message from the body of a POST.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PostedMessage<'a> {
    Text(&'a str),
    Binary(Vec<u8>),
}

/// Lazily iterates over the messages of a POST.
///
/// Lines end with `\n` or `\r\n`, and empty lines are skipped. A line that starts like JSON is a
/// text message. Any other line is a binary message in base64.
///
/// Iteration stops after an error.
pub struct PostedMessages<'a> {
    rest: &'a [u8],
    format: PostBodyFormat,
    message_bytes_max: usize,
}

impl<'a> PostedMessages<'a> {
    #[must_use]
    pub fn new(format: PostBodyFormat, body: &'a [u8], message_bytes_max: usize) -> Self {
        Self {
            rest: body,
            format,
            message_bytes_max,
        }
    }

    fn next_line(&mut self) -> &'a [u8] {
        let end = match self.format {
            PostBodyFormat::Lines => memchr::memchr(b'\n', self.rest),
            PostBodyFormat::SingleMessage => None,
        };
        let (line, rest) = match end {
            Some(end) => (&self.rest[..end], &self.rest[end + 1..]),
            None => (self.rest, &[][..]),
        };
        self.rest = rest;
        line.trim_ascii()
    }

    fn decode_line(&self, line: &'a [u8]) -> Result<PostedMessage<'a>, ProtocolError> {
        let error = |code, reason| Err(ProtocolError { code, reason });
        let is_text =
            self.format == PostBodyFormat::SingleMessage || matches!(line, [b'[' | b'{', ..]);

        // Reject an oversized message before decoding it. For base64, the line's length gives the
        // decoded size to within three bytes.
        let min_size = if is_text {
            line.len()
        } else {
            (line.len() / 4 * 3).saturating_sub(2)
        };
        if min_size > self.message_bytes_max {
            return error(CloseCode::TooBig, "message too big");
        }

        if !is_text {
            return match BASE64.decode(line) {
                Ok(bytes) if bytes.len() > self.message_bytes_max => {
                    error(CloseCode::TooBig, "message too big")
                }
                Ok(bytes) => Ok(PostedMessage::Binary(bytes)),
                Err(_) => error(CloseCode::Undecodable, "each line must be JSON or base64"),
            };
        }

        match simdutf8::basic::from_utf8(line) {
            Ok(text) => Ok(PostedMessage::Text(text)),
            Err(_) => error(CloseCode::InvalidText, "the text is not valid UTF-8"),
        }
    }
}

impl<'a> Iterator for PostedMessages<'a> {
    type Item = Result<PostedMessage<'a>, ProtocolError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.rest.is_empty() {
            let line = self.next_line();
            if line.is_empty() {
                continue;
            }
            let message = self.decode_line(line);
            if message.is_err() {
                self.rest = &[];
            }
            return Some(message);
        }

        None
    }
}

/// The status in a response's JSON body. The HTTP status is always 200.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum LongpollStatus {
    /// Messages were returned or accepted.
    Ok = 200,
    /// A GET timed out without messages.
    NoMessages = 204,
    /// The connection was rejected.
    Forbidden = 403,
    /// Some messages of a POST were not accepted, and the session has ended.
    NotAccepted = 408,
    /// The session is unknown. The response to a GET starts a new session.
    Gone = 410,
}

/// Returns a body that contains only a status, which is the response to a POST or to a rejected
/// connection.
#[must_use]
pub fn status_response(status: LongpollStatus) -> Vec<u8> {
    format!("{{\"status\":{}}}", status as u16).into_bytes()
}

/// Builds the response to a GET.
pub struct PollResponse {
    body: Vec<u8>,
    /// Total size of the messages before JSON escaping.
    message_bytes: usize,
    bytes_max: usize,
    /// The payload of the last ping that was queued before this response's first message.
    ///
    /// The server uses pings to learn which messages a client has received, but a long-polling
    /// client sends no pongs. So the server answers this ping on the client's behalf, once the
    /// client's polls prove that all earlier responses have arrived.
    pub ping_before: Option<Vec<u8>>,
    /// The payload of the last ping that was queued after one of this response's messages. The
    /// server answers this ping on the client's behalf, once a poll proves that this response has
    /// arrived too.
    pub ping_within: Option<Vec<u8>>,
}

impl PollResponse {
    /// Creates an empty response with capacity for `bytes_max` bytes of messages.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        let body = b"{\"messages\":[".to_vec();
        Self {
            body,
            message_bytes: 0,
            bytes_max,
            ping_before: None,
            ping_within: None,
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.message_bytes == 0
    }

    /// Returns the remaining capacity in bytes.
    #[must_use]
    pub fn remaining_capacity(&self) -> usize {
        self.bytes_max.saturating_sub(self.message_bytes)
    }

    fn push(&mut self, message: &[u8]) {
        // The server writes only UTF-8 in text frames, so this conversion loses nothing.
        let text = String::from_utf8_lossy(message);
        if !self.is_empty() {
            self.body.push(b',');
        }
        let written = serde_json::to_writer(&mut self.body, text.as_ref());
        debug_assert!(written.is_ok(), "a string is always written to memory");
        self.message_bytes += message.len();
    }

    /// Returns the body, including the token for the client's next request.
    #[must_use]
    pub fn finish(mut self, status: LongpollStatus, token: &LongpollToken) -> Vec<u8> {
        let end = format!(
            "],\"status\":{},\"token\":\"{}\"}}",
            status as u16,
            token.reveal()
        );
        self.body.extend_from_slice(end.as_bytes());
        self.body
    }
}

/// The encoded frames that are waiting for a client's next poll. The last frame may be incomplete.
#[derive(Debug, Default)]
pub struct Outbox {
    bytes: Vec<u8>,
    /// Offset of the first unconsumed byte.
    read_offset: usize,
}

impl Outbox {
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the number of buffered bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len() - self.read_offset
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether a complete message is buffered.
    #[must_use]
    pub fn has_message(&self) -> bool {
        let mut rest = &self.bytes[self.read_offset..];
        while let Some((frame, payload, remaining)) = split_first_frame(rest) {
            if is_message(frame, payload) {
                return true;
            }
            rest = remaining;
        }
        false
    }

    /// Returns how many more bytes are needed to complete the last buffered frame, or 0 if that
    /// frame is complete.
    ///
    /// If even the frame's header is incomplete, the frame's size is not known yet. The function
    /// then assumes the longest possible header, and returns the bytes that are missing from that
    /// header.
    #[must_use]
    pub fn missing_bytes(&self) -> usize {
        let mut rest = &self.bytes[self.read_offset..];
        while let Some((_, _, remaining)) = split_first_frame(rest) {
            rest = remaining;
        }
        match encoder::parse_header(rest) {
            _ if rest.is_empty() => 0,
            Some(frame) => frame.header_bytes + frame.payload_bytes - rest.len(),
            None => encoder::HEADER_BYTES_MAX - rest.len(),
        }
    }

    /// Moves complete messages into the response until it is full. The response is JSON, which
    /// cannot carry close, pong or binary frames. Those frames are skipped, so that they do not
    /// block later messages.
    pub fn fill(&mut self, response: &mut PollResponse) {
        while response.remaining_capacity() > 0 {
            let Some((frame, payload, _)) = split_first_frame(&self.bytes[self.read_offset..])
            else {
                break;
            };

            if is_message(frame, payload) {
                response.push(payload);
            } else if frame.opcode == Opcode::Ping {
                let is_first = response.is_empty();
                let ping = if is_first {
                    &mut response.ping_before
                } else {
                    &mut response.ping_within
                };
                *ping = Some(payload.to_vec());
            }

            self.read_offset += frame.header_bytes + frame.payload_bytes;
        }

        if self.is_empty() {
            // Free the buffer, so that an idle session uses little memory.
            *self = Self::default();
        } else if self.read_offset > self.bytes.len() / 2 {
            self.bytes.drain(..self.read_offset);
            self.read_offset = 0;
        }
    }
}

/// Splits off the first complete frame. Returns its header, its payload and the remaining bytes.
fn split_first_frame(bytes: &[u8]) -> Option<(ServerFrameHeader, &[u8], &[u8])> {
    let frame = encoder::parse_header(bytes)?;
    let (frame_bytes, remaining) =
        bytes.split_at_checked(frame.header_bytes + frame.payload_bytes)?;
    Some((frame, &frame_bytes[frame.header_bytes..], remaining))
}

fn is_message(frame: ServerFrameHeader, payload: &[u8]) -> bool {
    frame.opcode == Opcode::Text && !payload.is_empty()
}

/// Tracks when a session expires. A session stays alive while a GET is pending, and for 1.5 times
/// `window_ms` after the last GET has ended.
#[derive(Debug)]
pub struct SessionLifetime {
    /// How long a GET waits, in milliseconds.
    window_ms: u64,
    /// The number of GETs so far. Only the newest GET receives messages.
    polls: u64,
    has_pending_poll: bool,
    /// When the last GET ended or the session began, in milliseconds on the monotonic clock.
    idle_since_ms: u64,
}

/// Identifies one GET of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollId(u64);

impl SessionLifetime {
    #[must_use]
    pub fn new(window_ms: u64, now_ms: u64) -> Self {
        Self {
            window_ms,
            polls: 0,
            has_pending_poll: false,
            idle_since_ms: now_ms,
        }
    }

    /// Starts a GET, superseding any pending one.
    pub fn begin_poll(&mut self) -> PollId {
        self.polls += 1;
        self.has_pending_poll = true;
        PollId(self.polls)
    }

    /// Whether this GET may take messages.
    #[must_use]
    pub fn is_newest(&self, poll: PollId) -> bool {
        self.polls == poll.0
    }

    /// Records that a GET was answered or abandoned.
    pub fn end_poll(&mut self, poll: PollId, now_ms: u64) {
        if self.is_newest(poll) {
            self.has_pending_poll = false;
            self.idle_since_ms = now_ms;
        }
    }

    /// Returns the time until the next expiry check, or 0 if the session has expired.
    #[must_use]
    pub fn remaining_ms(&self, now_ms: u64) -> u64 {
        let timeout_ms = self.window_ms + self.window_ms.div_ceil(2);
        if self.has_pending_poll {
            return timeout_ms;
        }
        timeout_ms.saturating_sub(now_ms.saturating_sub(self.idle_since_ms))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(form: PostBodyFormat, body: &[u8]) -> Vec<Result<PostedMessage<'_>, CloseCode>> {
        PostedMessages::new(form, body, 64)
            .map(|message| message.map_err(|error| error.code))
            .collect()
    }

    fn token() -> LongpollToken {
        LongpollToken::generate(std::array::from_fn(|n| u8::try_from(n).unwrap_or(0)))
    }

    fn answered(outbox: &mut Outbox, bytes_max: usize) -> Vec<String> {
        let mut answer = PollResponse::new(bytes_max);
        outbox.fill(&mut answer);
        let body: serde_json::Value =
            serde_json::from_slice(&answer.finish(LongpollStatus::Ok, &token()))
                .expect("an answer is JSON");
        let messages = body["messages"].as_array().expect("messages");
        messages
            .iter()
            .map(|text| text.as_str().expect("a string").to_owned())
            .collect()
    }

    #[test]
    fn a_token_shows_which_response_it_came_with() {
        let first = token();
        let third = LongpollToken::parse(&first.for_response(3).reveal()).unwrap();
        assert_eq!(first.response_number(&first, 3), Some(0));
        assert_eq!(first.response_number(&third, 3), Some(3));
        assert_eq!(first.response_number(&third, 2), None);

        let mut wrong_secret = third;
        wrong_secret.secret[15] ^= 1;
        assert_eq!(first.response_number(&wrong_secret, 3), None);
    }

    #[test]
    fn a_token_is_read_back_and_no_other_matches() {
        let ours = token();
        let shown = ours.reveal();
        assert_eq!(shown.len(), 43);
        assert!(ours.matches(&LongpollToken::parse(&shown).unwrap()));
        assert_eq!(format!("{ours:?}"), "Token(…)");

        for bit in 0..256_usize {
            let mut bytes: [u8; 32] = std::array::from_fn(|n| u8::try_from(n).unwrap_or(0));
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(!ours.matches(&LongpollToken::generate(bytes)), "{bit}");
        }

        let there = token().with_node("n-1.eu".into());
        let again = LongpollToken::parse(&there.reveal()).unwrap();
        assert!(ours.matches(&again), "the node is no secret");
        assert_eq!((again.node(), ours.node()), (Some(&"n-1.eu".into()), None));

        for node in ["", "a/b", "a b", "ä", "10.0.0.1:4100"] {
            assert!(
                LongpollToken::parse(&format!("{shown}.{node}")).is_none(),
                "{node}"
            );
        }

        let padded = format!("{shown}=");
        let longer = format!("{shown}AAAA");
        for bad in [
            "",
            "undefined",
            "null",
            &shown[1..],
            &padded,
            &longer,
            "é",
            &"A".repeat(100_000),
        ] {
            assert!(LongpollToken::parse(bad).is_none(), "{bad:.60}");
        }
    }

    #[test]
    fn the_token_is_told_from_a_parameter_of_its_name() {
        let shown = token().reveal();
        let split = |query: &str| {
            let (token, rest) = split_query(query);
            (token.map(|token| token.reveal()), rest.into_owned())
        };
        let ours = Some(shown.clone());
        assert_eq!(
            split(&format!("a=1&vsn=2.0.0&token={shown}")),
            (ours.clone(), "a=1&vsn=2.0.0".into())
        );

        assert_eq!(
            split(&format!("token=as_key&token={shown}")),
            (ours.clone(), "token=as_key".into())
        );
        assert_eq!(
            split(&format!("token={shown}&token=as_key")),
            (ours.clone(), "token=as_key".into())
        );

        assert_eq!(split(&format!("token={shown}")), (ours, String::new()));
        for none in [
            "",
            "&",
            "vsn=2.0.0&",
            "token=",
            "token=undefined",
            "token=as_key&a=b",
            "xtoken=1",
        ] {
            assert_eq!(split(none), (None, none.to_owned()));
        }
    }

    #[test]
    fn lines_are_text_or_base64_and_empty_ones_are_none() {
        let body = b"[\"1\"]\r\n\n  \r\n{\"topic\":1}\nAAECAw==\nAAECAw\n[2]\n";
        assert_eq!(
            read(PostBodyFormat::Lines, body),
            [
                Ok(PostedMessage::Text("[\"1\"]")),
                Ok(PostedMessage::Text("{\"topic\":1}")),
                Ok(PostedMessage::Binary(vec![0, 1, 2, 3])),
                Ok(PostedMessage::Binary(vec![0, 1, 2, 3])),
                Ok(PostedMessage::Text("[2]")),
            ]
        );

        assert_eq!(
            read(PostBodyFormat::SingleMessage, b"{\"a\":\n1}\n"),
            [Ok(PostedMessage::Text("{\"a\":\n1}"))]
        );

        for empty in [&b""[..], b"\n", b"\r\n\r\n", b" "] {
            assert_eq!(
                (
                    read(PostBodyFormat::Lines, empty),
                    read(PostBodyFormat::SingleMessage, empty)
                ),
                (vec![], vec![])
            );
        }
    }

    #[test]
    fn what_is_no_message_ends_the_rest() {
        for (body, code) in [
            (&b"[1]\nnot base64!\n[2]"[..], CloseCode::Undecodable),
            (b"[1]\n[\"\xff\"]\n[2]", CloseCode::InvalidText),
            (b"[1]\nA===\n[2]", CloseCode::Undecodable),
        ] {
            assert_eq!(
                read(PostBodyFormat::Lines, body),
                [Ok(PostedMessage::Text("[1]")), Err(code)]
            );
        }

        let long = [b"[".repeat(65), b"\n[1]".to_vec()].concat();
        assert_eq!(read(PostBodyFormat::Lines, &long), [Err(CloseCode::TooBig)]);
        assert_eq!(
            read(PostBodyFormat::Lines, &b"A".repeat(92)),
            [Err(CloseCode::TooBig)]
        );

        assert_eq!(
            read(PostBodyFormat::SingleMessage, b"hello"),
            [Ok(PostedMessage::Text("hello"))]
        );
        assert_eq!(
            read(PostBodyFormat::Lines, &b"[\n".repeat(1_000)).len(),
            1_000,
            "more than Phoenix takes"
        );
    }

    #[test]
    fn the_content_type_says_the_form() {
        for lines in [
            "application/x-ndjson",
            "application/x-ndjson; charset=utf-8",
            "Application/X-NDJSON",
        ] {
            assert_eq!(
                PostBodyFormat::from_content_type(Some(lines)),
                PostBodyFormat::Lines,
                "{lines}"
            );
        }

        for whole in [
            None,
            Some(""),
            Some("application/json"),
            Some("text/plain;application/x-ndjson"),
        ] {
            assert_eq!(
                PostBodyFormat::from_content_type(whole),
                PostBodyFormat::SingleMessage,
                "{whole:?}"
            );
        }
    }

    #[test]
    fn what_is_no_text_is_left_out_and_holds_nothing_back() {
        let mut outbox = Outbox::default();
        let binary = { encoder::frame(Opcode::Binary, b"\x00\x01\xff") };
        for frame in [
            encoder::text(b"[1]"),
            binary,
            encoder::pong(b"x"),
            encoder::text("[\"\\n\u{1F980}\"]".as_bytes()),
        ] {
            outbox.push(&frame);
        }

        outbox.push(&encoder::close(CloseCode::Restart, "bye"));
        assert!(outbox.has_message());
        assert_eq!(answered(&mut outbox, 1_000), ["[1]", "[\"\\n\u{1F980}\"]"]);
        assert!(outbox.is_empty() && !outbox.has_message());
        outbox.push(&encoder::close(CloseCode::Restart, ""));
        assert!(!outbox.has_message());
    }

    #[test]
    fn answers_are_what_clients_expect() {
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        let token = token();
        assert_eq!(
            text(PollResponse::new(0).finish(LongpollStatus::Gone, &token)),
            format!(
                "{{\"messages\":[],\"status\":410,\"token\":\"{}\"}}",
                token.reveal()
            )
        );
        assert_eq!(
            text(status_response(LongpollStatus::Forbidden)),
            "{\"status\":403}"
        );
    }

    #[test]
    fn a_session_outlives_its_last_get_by_one_and_a_half_windows() {
        let mut lifetime = SessionLifetime::new(1_000, 50);
        assert_eq!(
            (
                lifetime.remaining_ms(50),
                lifetime.remaining_ms(1_549),
                lifetime.remaining_ms(1_550)
            ),
            (1_500, 1, 0)
        );

        let first = lifetime.begin_poll();
        assert_eq!(
            lifetime.remaining_ms(1_000_000),
            1_500,
            "a GET that waits keeps it alive"
        );

        let second = lifetime.begin_poll();
        assert!(!lifetime.is_newest(first) && lifetime.is_newest(second));
        lifetime.end_poll(first, 2_000);
        assert_eq!(
            lifetime.remaining_ms(1_000_000),
            1_500,
            "the older one does not count"
        );
        lifetime.end_poll(second, 3_000);
        assert_eq!(
            (lifetime.remaining_ms(4_499), lifetime.remaining_ms(4_500)),
            (1, 0)
        );
    }

    /// Whether the last so many bytes of these messages, as frames, begin with a frame, or are
    /// none.
    fn later_begins_a_frame(messages: &[String], later_bytes: usize) -> bool {
        let mut behind = 0;
        let ends = messages.iter().rev().map(|text| {
            behind += encoder::text(text.as_bytes()).len();
            behind
        });
        later_bytes == 0 || ends.into_iter().any(|end| end == later_bytes)
    }

    proptest! {
        /// However frames are cut into writes and answers, messages come out whole, in order and
        /// once.
        #[test]
        fn messages_survive_any_cut(
            messages in prop::collection::vec("\\PC{1,300}", 1..20),
            pieces in prop::collection::vec(1_usize..200, 1..50),
            bytes_max in 1_usize..2_000,
        ) {
            let bytes: Vec<u8> = messages.iter().flat_map(|text| encoder::text(text.as_bytes())).collect();
            let mut rest = bytes.as_slice();
            let mut outbox = Outbox::default();
            let mut seen = Vec::new();
            for piece in pieces.iter().cycle() {
                let (now, later) = rest.split_at(rest.len().min(*piece));
                outbox.push(now);
                prop_assert!((outbox.missing_bytes() == 0) == later_begins_a_frame(&messages, later.len()));
                let part = answered(&mut outbox, bytes_max);
                let but_last: usize = part.iter().rev().skip(1).map(String::len).sum();
                prop_assert!(but_last < bytes_max, "no more than it must");
                seen.extend(part);
                rest = later;
                if rest.is_empty() && outbox.is_empty() {
                    break;
                }
            }
            prop_assert_eq!(seen, messages);
        }

        /// Any body is read without a panic, and what comes out is no longer than what went in.
        #[test]
        fn any_body_is_read(body in prop::collection::vec(any::<u8>(), 0..500), lines: bool) {
            let form = if lines { PostBodyFormat::Lines } else { PostBodyFormat::SingleMessage };
            let bytes: usize = PostedMessages::new(form, &body, 64)
                .map(|message| match message {
                    Ok(PostedMessage::Text(text)) => text.len(),
                    Ok(PostedMessage::Binary(bytes)) => bytes.len(),
                    Err(_) => 0,
                })
                .sum();
            prop_assert!(bytes <= body.len());
        }
    }
}
