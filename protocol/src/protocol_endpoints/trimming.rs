//! Reads a chat request of any size into bounded memory, by dropping the oldest entries of its
//! `messages` list.
//!
//! Chat clients post their whole history, including all files, but a protocol endpoint needs only
//! the latest messages. This module does not validate the JSON.

use std::collections::VecDeque;

const MESSAGES_KEY: &[u8] = b"\"messages\"";

/// The position of the scanner relative to the `messages` list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ListPosition {
    #[default]
    Before,
    Inside,
    After,
}

#[derive(Debug, Default)]
pub struct HistoryTrimmer {
    bytes_max: usize,
    position: ListPosition,
    /// The request up to and including the list's opening bracket.
    head: Vec<u8>,
    /// The rest of the request, starting at the oldest message that has not been dropped.
    tail: VecDeque<u8>,
    /// The length of each finished message in `tail`, including the comma after it.
    message_lengths: VecDeque<u32>,
    /// The length so far of the message that is being read.
    current_length: usize,
    /// Whether the current message is being discarded, because that single message is larger than
    /// the size limit.
    is_dropping: bool,
    /// Whether a message was dropped, to make room for newer ones or because it is too large.
    pub has_lost_history: bool,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl HistoryTrimmer {
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    /// Adds the next bytes. Returns false if the request is too large even without its earlier
    /// messages.
    #[must_use]
    pub fn push(&mut self, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            let (piece, remaining) = bytes.split_at(self.piece_length(bytes));
            self.scan_piece(piece);
            bytes = remaining;
        }

        while self.head.len() + self.tail.len() > self.bytes_max {
            match self.message_lengths.pop_front() {
                Some(oldest_length) => {
                    self.tail.drain(..oldest_length as usize);
                    self.has_lost_history = true;
                }
                // The current message exceeds the limit by itself. A chat page keeps a rejected
                // message in its history, and posts it again with every later request. Rejecting
                // all of those requests would block the chat forever, so the message is dropped
                // instead.
                None if self.position == ListPosition::Inside && !self.tail.is_empty() => {
                    self.tail.clear();
                    self.is_dropping = true;
                    self.has_lost_history = true;
                }
                None => return false,
            }
        }

        !(self.is_dropping && self.position == ListPosition::After)
    }

    /// Returns the number of bytes up to and including the next byte that can change the scanner's
    /// state.
    fn piece_length(&self, bytes: &[u8]) -> usize {
        let last = match self.position {
            ListPosition::After => None,
            _ if self.is_escaped => Some(0),
            _ if self.is_in_string => memchr::memchr2(b'"', b'\\', bytes),
            _ => bytes.iter().position(|byte| b"\"{}[],".contains(byte)),
        };
        last.map_or(bytes.len(), |last| last + 1)
    }

    fn scan_piece(&mut self, piece: &[u8]) {
        if self.position == ListPosition::Before {
            self.head.extend_from_slice(piece);
        } else {
            self.tail.extend(piece);
            self.current_length += piece.len();
        }

        match piece.last() {
            _ if self.position == ListPosition::After || std::mem::take(&mut self.is_escaped) => {}
            Some(b'"') => self.is_in_string = !self.is_in_string,
            Some(b'\\') => self.is_escaped = self.is_in_string,
            _ if self.is_in_string => {}
            Some(b'[')
                if self.depth == 1
                    && self.position == ListPosition::Before
                    && self.is_at_list_start() =>
            {
                self.position = ListPosition::Inside;
                self.depth = 2;
            }
            Some(b'{' | b'[') => self.depth += 1,
            Some(b'}' | b']') if self.depth == 2 && self.position == ListPosition::Inside => {
                self.position = ListPosition::After
            }
            Some(b'}' | b']') => self.depth = self.depth.saturating_sub(1),
            Some(b',') if self.depth == 2 && self.position == ListPosition::Inside => {
                let length = std::mem::take(&mut self.current_length);
                if std::mem::take(&mut self.is_dropping) {
                    self.tail.clear();
                } else {
                    self.message_lengths.extend(u32::try_from(length));
                }
            }
            _ => {}
        }
    }

    /// Returns whether the bytes so far end with `"messages": [`.
    fn is_at_list_start(&self) -> bool {
        let name = self
            .head
            .strip_suffix(b"[")
            .and_then(|head| head.trim_ascii_end().strip_suffix(b":"));
        name.and_then(|name| name.trim_ascii_end().strip_suffix(MESSAGES_KEY))
            .is_some_and(|before| matches!(before.trim_ascii_end().last(), Some(b'{' | b',')))
    }

    #[must_use]
    pub fn finish(mut self) -> Vec<u8> {
        self.head.extend(self.tail);
        self.head
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn trimmed(body: &str, bytes_max: usize, piece: usize) -> Option<Vec<u8>> {
        let mut trimmer = HistoryTrimmer::new(bytes_max);
        body.as_bytes()
            .chunks(piece)
            .all(|piece| trimmer.push(piece))
            .then(|| trimmer.finish())
    }

    #[test]
    fn the_last_message_and_other_lists_are_never_dropped() {
        let long = "x".repeat(100);
        for body in [
            json!({ "messages": [{}, { "content": long }] }),
            json!({ "a": { "messages": [long, 1] }, "messages": [] }),
            json!({ "a\"messages": [long, 1] }),
            json!({ "messages": [], "tools": [long, 1] }),
        ] {
            assert_eq!(trimmed(&body.to_string(), 100, 7), None, "{body}");
        }
    }

    #[test]
    fn an_earlier_message_that_is_too_large_by_itself_is_dropped() {
        let body = json!({ "messages": [{ "content": "x".repeat(500) }, "hello"] }).to_string();
        assert_eq!(
            trimmed(&body, 100, 7).unwrap(),
            br#"{"messages":["hello"]}"#
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_newest_messages_that_fit_are_kept_whole(
            texts in vec(r#"[a"\\,\[\]{}:é]{0,30}"#, 1..20),
            room in 0..600_usize,
            piece in 1..50_usize,
        ) {
            let messages: Vec<Value> = texts.iter().map(|text| json!({ "parts": [text, {}] })).collect();
            let body = |messages: &[Value]| {
                format!(r#"{{"a": ["messages"], "messages" : {}, "tools": [1, 2]}}"#, json!(messages))
            };
            let bytes_max = body(&messages[messages.len() - 1..]).len() + room;
            let first = (0..messages.len()).find(|first| body(&messages[*first..]).len() <= bytes_max).unwrap();
            let kept = trimmed(&body(&messages), bytes_max, piece).unwrap();
            prop_assert_eq!(String::from_utf8(kept).unwrap(), body(&messages[first..]));
        }

        #[test]
        fn any_bytes_that_fit_stay_as_they_are(body in r#"(\{"messages":\[|[a"\\,\[\]{}:]){0,40}"#, piece in 1..9_usize) {
            prop_assert_eq!(trimmed(&body, body.len(), piece), Some(body.clone().into_bytes()));
        }
    }
}
