//! Parses the response that `muster connect` receives from a server, as the bytes arrive. The
//! response is either a stream of server-sent events or a single JSON object.

use super::{RelayFailure, RelayOutcome, ResponseDecoder};
use crate::protocol_endpoints::object::Object;
use crate::streams::lines::LineSplitter;
use crate::streams::part::StreamPart;

/// The maximum size of one event. It equals the default limit for the whole output of a task in a
/// conversation.
const EVENT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The maximum JSON depth of an event. It is below Muster's own limit, to leave room for the frame
/// that wraps each part. A node closes a socket that sends deeper JSON.
const DEPTH_MAX: usize = 56;
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

pub struct ResponseReader {
    decoder: Box<dyn ResponseDecoder>,
    lines: LineSplitter,
    /// The number of the last line that was not blank, or 0 before the first such line.
    last_line_number: u64,
    /// Whether the response is a single JSON object. The first line decides this, because the
    /// content types that servers declare are unreliable.
    is_json: bool,
    has_events: bool,
    /// Whether any line was invalid for an event stream.
    has_invalid_lines: bool,
    /// The data of the event that is being read.
    event_data: Vec<u8>,
}

impl ResponseReader {
    #[must_use]
    pub fn new(decoder: Box<dyn ResponseDecoder>) -> Self {
        Self {
            decoder,
            lines: LineSplitter::default(),
            event_data: Vec::new(),
            last_line_number: 0,
            is_json: false,
            has_events: false,
            has_invalid_lines: false,
        }
    }

    /// Decodes more bytes into `parts`. Returns the outcome once the last event has arrived.
    pub fn push(&mut self, bytes: &[u8], parts: &mut Vec<StreamPart>) -> Option<RelayOutcome> {
        self.lines.push(bytes);
        let outcome = self.read_lines(parts)?;
        parts.extend(self.decoder.take_usage());
        Some(outcome)
    }

    fn read_lines(&mut self, parts: &mut Vec<StreamPart>) -> Option<RelayOutcome> {
        loop {
            let Ok(line) = self
                .lines
                .next(EVENT_BYTES_MAX.saturating_sub(self.event_data.len()))
            else {
                return Some(RelayOutcome::Failed(RelayFailure::malformed(
                    "an event in the server's response has more than 32 MiB, which is the limit",
                )));
            };

            let line = line.map(|(number, line)| (number, line.to_vec()));

            // A blank line ends an event. `LineSplitter` skips blank lines, so they appear only as
            // gaps in the line numbers.
            let line_number = match &line {
                Some((number, _)) => *number,
                None => self.lines.next_line_number(),
            };
            let follows_blank = line_number > self.last_line_number + 1;
            if follows_blank
                && !self.is_json
                && let Some(outcome) = self.decode_buffered_event(parts)
            {
                return Some(outcome);
            }

            let (number, line) = line?;
            self.add_line(&line);
            self.last_line_number = number;
        }
    }

    fn add_line(&mut self, mut line: &[u8]) {
        if self.last_line_number == 0 {
            line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
            self.is_json = line.trim_ascii_start().starts_with(b"{");
        }

        // Some builds of llama.cpp send an error in a field of its own.
        if let Some(error) = line
            .strip_prefix(b"error:")
            .filter(|error| error.trim_ascii().starts_with(b"{"))
        {
            self.has_events = true;
            self.event_data
                .extend([&b"{\"error\":"[..], error, b"}\n"].concat());
            return;
        }

        let Some(data) = line.strip_prefix(b"data:").or(self.is_json.then_some(line)) else {
            let fields = [":", "event:", "id:", "retry:"];
            self.has_invalid_lines |= !fields
                .iter()
                .any(|field| line.starts_with(field.as_bytes()));
            return;
        };

        self.has_events = true;
        self.event_data.extend_from_slice(data);
        self.event_data.push(b'\n');
    }

    fn decode_buffered_event(&mut self, parts: &mut Vec<StreamPart>) -> Option<RelayOutcome> {
        let data = std::mem::take(&mut self.event_data);
        let decoded = match String::from_utf8_lossy(&data).trim() {
            "" => return None,
            "[DONE]" => return self.decoder.end(true, parts),
            json => Object::parse_untrusted(json.as_bytes(), DEPTH_MAX)
                .and_then(|event| self.decoder.decode_event(&event, parts)),
        };
        decoded.unwrap_or_else(|refusal| {
            Some(RelayOutcome::Failed(RelayFailure::malformed(
                refusal.message_or_default(),
            )))
        })
    }

    /// Returns the outcome of a response whose body has ended.
    pub fn end(mut self, parts: &mut Vec<StreamPart>) -> RelayOutcome {
        self.last_outcome(parts).unwrap_or_else(|| {
            RelayOutcome::Failed(if self.has_invalid_lines && !self.has_events {
                RelayFailure::malformed(
                    "the response is not an event stream; check the URL and `--protocol`",
                )
            } else {
                RelayFailure::transient(
                    "the server's response ended before its last event. If this happens on every \
                     request, check the URL and `--protocol`",
                )
            })
        })
    }

    /// Returns the outcome after the connection has broken or timed out. The outcome is `failure`
    /// unless the answer was already complete.
    pub fn abandon(mut self, failure: RelayFailure, parts: &mut Vec<StreamPart>) -> RelayOutcome {
        self.last_outcome(parts)
            .unwrap_or(RelayOutcome::Failed(failure))
    }

    fn last_outcome(&mut self, parts: &mut Vec<StreamPart>) -> Option<RelayOutcome> {
        self.lines.end();
        let mut outcome = self.push(b"", parts);

        // The last event is accepted without its blank line, but only if its data is complete.
        // Partial data means that the connection was lost.
        if self.event_data.trim_ascii() == b"[DONE]"
            || serde_json::from_slice::<serde::de::IgnoredAny>(&self.event_data).is_ok()
        {
            outcome = outcome.or_else(|| self.decode_buffered_event(parts));
        }

        let outcome = outcome.or_else(|| self.decoder.end(false, parts));
        parts.extend(self.decoder.take_usage());
        outcome
    }
}
