//! Reads a server's response as its bytes arrive: server-sent events in any of their forms, or one
//! JSON object.

use super::{Decoder, Failure, Outcome};
use crate::doors::object::Object;
use crate::streams::lines::Lines;
use crate::streams::part::Part;

/// As much as a turn's whole output may have by default.
const EVENT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Leaves room for the frame around a part, since a node closes a socket at JSON that nests too
/// deep.
const DEPTH_MAX: usize = 56;
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

pub struct ResponseReader {
    decoder: Box<dyn Decoder>,
    lines: Lines,
    /// The number of the last line that was not blank; 0 before the first.
    last_line: u64,
    /// Whether the response is one JSON object. The first line decides, since servers label their
    /// streams in many ways.
    is_json: bool,
    has_events: bool,
    has_other_lines: bool,
    data: Vec<u8>,
}

impl ResponseReader {
    #[must_use]
    pub fn new(decoder: Box<dyn Decoder>) -> Self {
        let (lines, data) = Default::default();
        Self {
            decoder,
            lines,
            data,
            last_line: 0,
            is_json: false,
            has_events: false,
            has_other_lines: false,
        }
    }

    /// Returns the outcome once the last event has come.
    pub fn push(&mut self, bytes: &[u8], parts: &mut Vec<Part>) -> Option<Outcome> {
        self.lines.push(bytes);
        let outcome = self.read_lines(parts)?;
        parts.extend(self.decoder.take_usage());
        Some(outcome)
    }

    fn read_lines(&mut self, parts: &mut Vec<Part>) -> Option<Outcome> {
        loop {
            let Ok(line) = self
                .lines
                .next(EVENT_BYTES_MAX.saturating_sub(self.data.len()))
            else {
                return Some(Outcome::Failed(Failure::malformed(
                    "an event in the server's response has more than 32 MiB, which is the limit",
                )));
            };

            let line = line.map(|(number, line)| (number, line.to_vec()));
            // Blank lines, which end an event, show only as gaps in the numbers.
            let follows_blank = line
                .as_ref()
                .map_or(self.lines.number(), |(number, _)| *number)
                > self.last_line + 1;
            if follows_blank
                && !self.is_json
                && let Some(outcome) = self.dispatch(parts)
            {
                return Some(outcome);
            }

            let (number, line) = line?;
            self.add_line(&line);
            self.last_line = number;
        }
    }

    fn add_line(&mut self, mut line: &[u8]) {
        if self.last_line == 0 {
            line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
            self.is_json = line.trim_ascii_start().starts_with(b"{");
        }

        // Some builds of llama.cpp send an error in a field of its own.
        if let Some(error) = line
            .strip_prefix(b"error:")
            .filter(|error| error.trim_ascii().starts_with(b"{"))
        {
            self.has_events = true;
            self.data
                .extend([&b"{\"error\":"[..], error, b"}\n"].concat());
            return;
        }

        let Some(data) = line.strip_prefix(b"data:").or(self.is_json.then_some(line)) else {
            let fields = [":", "event:", "id:", "retry:"];
            self.has_other_lines |= !fields
                .iter()
                .any(|field| line.starts_with(field.as_bytes()));
            return;
        };

        self.has_events = true;
        self.data.extend_from_slice(data);
        self.data.push(b'\n');
    }

    fn dispatch(&mut self, parts: &mut Vec<Part>) -> Option<Outcome> {
        let data = std::mem::take(&mut self.data);
        let decoded = match String::from_utf8_lossy(&data).trim() {
            "" => return None,
            "[DONE]" => return self.decoder.end(true, parts),
            json => Object::read(json.as_bytes(), DEPTH_MAX)
                .and_then(|event| self.decoder.event(&event, parts)),
        };
        decoded
            .unwrap_or_else(|refusal| Some(Outcome::Failed(Failure::malformed(refusal.sentence()))))
    }

    /// The response has ended.
    pub fn end(mut self, parts: &mut Vec<Part>) -> Outcome {
        self.last_outcome(parts).unwrap_or_else(|| {
            Outcome::Failed(if self.has_other_lines && !self.has_events {
                Failure::malformed(
                    "the response is not an event stream; check the URL and `--protocol`",
                )
            } else {
                Failure::transient(
                    "the server's response ended before its last event. If this happens on every \
                     request, check the URL and `--protocol`",
                )
            })
        })
    }

    /// The connection is broken or silent. That is a failure unless the answer was whole by then.
    pub fn abandon(mut self, failure: Failure, parts: &mut Vec<Part>) -> Outcome {
        self.last_outcome(parts).unwrap_or(Outcome::Failed(failure))
    }

    fn last_outcome(&mut self, parts: &mut Vec<Part>) -> Option<Outcome> {
        self.lines.end();
        let mut outcome = self.push(b"", parts);

        // The last event may lack its blank line, but half an event is a lost connection.
        if self.data.trim_ascii() == b"[DONE]"
            || serde_json::from_slice::<serde::de::IgnoredAny>(&self.data).is_ok()
        {
            outcome = outcome.or_else(|| self.dispatch(parts));
        }

        let outcome = outcome.or_else(|| self.decoder.end(false, parts));
        parts.extend(self.decoder.take_usage());
        outcome
    }
}
