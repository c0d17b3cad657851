//! Parses the response that `muster connect` receives from a server, as the bytes arrive. The
//! response is either a stream of server-sent events or a single JSON object.

use super::{Decoder, Failure, Outcome};
use crate::doors::object::Object;
use crate::streams::lines::Lines;
use crate::streams::part::Part;

/// This equals the default limit for the whole output of a turn.
const EVENT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// This is below Muster's limit on JSON depth, to allow for the frame that wraps each part. A node
/// closes a socket that exceeds its limit.
const DEPTH_MAX: usize = 56;
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

pub struct ResponseReader {
    decoder: Box<dyn Decoder>,
    lines: Lines,
    /// The number of the last line that was not blank, or 0 before the first such line.
    last_line: u64,
    /// Whether the response is a single JSON object. The first line decides this, because the
    /// content types that servers declare are unreliable.
    is_json: bool,
    has_events: bool,
    /// Whether any line was invalid for an event stream.
    has_other_lines: bool,
    /// The data of the event that is being read.
    data: Vec<u8>,
}

impl ResponseReader {
    #[must_use]
    pub fn new(decoder: Box<dyn Decoder>) -> Self {
        Self {
            decoder,
            lines: Lines::default(),
            data: Vec::new(),
            last_line: 0,
            is_json: false,
            has_events: false,
            has_other_lines: false,
        }
    }

    /// Decodes more bytes into `parts`. Returns the outcome once the last event has arrived.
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

            // A blank line ends an event. `Lines` skips blank lines, so they appear only as gaps in
            // the line numbers.
            let line_number = match &line {
                Some((number, _)) => *number,
                None => self.lines.number(),
            };
            let follows_blank = line_number > self.last_line + 1;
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

    /// Returns the outcome of a response whose body has ended.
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

    /// Returns the outcome after the connection has broken or timed out. The outcome is `failure`
    /// unless the answer was already complete.
    pub fn abandon(mut self, failure: Failure, parts: &mut Vec<Part>) -> Outcome {
        self.last_outcome(parts).unwrap_or(Outcome::Failed(failure))
    }

    fn last_outcome(&mut self, parts: &mut Vec<Part>) -> Option<Outcome> {
        self.lines.end();
        let mut outcome = self.push(b"", parts);

        // The last event is accepted without its blank line, but only if its data is complete.
        // Partial data means that the connection was lost.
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
