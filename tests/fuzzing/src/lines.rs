//! The lines of a request with many chunks.

use muster_protocol::streams::lines::{LineSplitter, LineTooLong};

/// The first byte says how large the parts are in which the rest arrives, and how long a line may
/// be.
pub fn chunk_lines(data: &[u8]) {
    let Some((first, text)) = data.split_first() else {
        return;
    };
    let part_bytes = usize::from(first % 8) + 1;
    let bytes_max = usize::from(first / 8) * 4;
    assert_eq!(
        in_parts(text, part_bytes, bytes_max),
        at_once(text, bytes_max)
    );
}

/// The numbered lines, and the number of the one that was too long.
type Read = (Vec<(u64, Vec<u8>)>, Option<u64>);

fn in_parts(text: &[u8], part_bytes: usize, bytes_max: usize) -> Read {
    let mut lines = LineSplitter::default();
    let mut found = Vec::new();
    for part in text.chunks(part_bytes).map(Some).chain([None]) {
        match part {
            Some(part) => lines.push(part),
            None => lines.end(),
        }

        loop {
            match lines.next(bytes_max) {
                Ok(Some((number, line))) => found.push((number, line.to_vec())),
                Ok(None) => break,
                Err(LineTooLong) => return (found, Some(lines.next_line_number())),
            }
        }

        assert!(lines.unread_bytes() <= bytes_max, "what is kept is bounded");
    }

    (found, None)
}

/// The same by other means.
fn at_once(text: &[u8], bytes_max: usize) -> Read {
    let is_second_half = |at: usize| text[at] == b'\n' && at > 0 && text[at - 1] == b'\r';
    let text: Vec<u8> = (0..text.len())
        .filter(|at| !is_second_half(*at))
        .map(|at| text[at])
        .collect();
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.split(|byte| matches!(byte, b'\n' | b'\r'))) {
        if line.len() > bytes_max {
            return (found, Some(number));
        }
        if !line.iter().all(u8::is_ascii_whitespace) {
            found.push((number, line.to_vec()));
        }
    }

    (found, None)
}
