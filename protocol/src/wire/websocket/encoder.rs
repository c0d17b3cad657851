//! Encodes the server's WebSocket frames, which are never masked or fragmented. Without a mask, a
//! frame's bytes are the same for every socket, so a frame is built once and shared.

use bytes::Bytes;

use super::{CloseCode, Opcode};
use crate::limits::CONTROL_PAYLOAD_BYTES_MAX;

const FIN: u8 = 0x80;
/// Longest header of an unmasked frame.
pub const HEADER_BYTES_MAX: usize = 10;

#[must_use]
pub fn frame(opcode: Opcode, payload: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(HEADER_BYTES_MAX + payload.len());
    push_header(&mut out, opcode, payload.len());
    out.extend_from_slice(payload);
    out.into()
}

/// Builds a text frame whose payload is written by `write_payload`. `size_hint` is the expected
/// size of the payload.
pub fn text_with(size_hint: usize, write_payload: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut out = Vec::with_capacity(HEADER_BYTES_MAX + size_hint);
    push_text(&mut out, write_payload);
    out.into()
}

/// Appends the header of a frame whose payload follows.
pub fn push_header(out: &mut Vec<u8>, opcode: Opcode, payload_bytes: usize) {
    let mut header = [0; HEADER_BYTES_MAX];
    let header_bytes = write_header(&mut header, opcode, payload_bytes);
    out.extend_from_slice(&header[..header_bytes]);
}

/// Appends a text frame whose payload is written by `write_payload`.
pub fn push_text(out: &mut Vec<u8>, write_payload: impl FnOnce(&mut Vec<u8>)) {
    const SHORTEST: usize = 2;

    // The header's size depends on the payload's length, which is not known yet. Reserve space for
    // the shortest header, and move the payload afterwards if it needs a longer one.
    let start = out.len();
    out.extend_from_slice(&[0; SHORTEST]);
    write_payload(out);

    let mut header = [0; HEADER_BYTES_MAX];
    let header_bytes = write_header(&mut header, Opcode::Text, out.len() - start - SHORTEST);
    if header_bytes > SHORTEST {
        let end = out.len();
        out.extend_from_slice(&header[SHORTEST..header_bytes]);
        out.copy_within(start + SHORTEST..end, start + header_bytes);
    }
    out[start..start + header_bytes].copy_from_slice(&header[..header_bytes]);
}

fn write_header(
    header: &mut [u8; HEADER_BYTES_MAX],
    opcode: Opcode,
    payload_bytes: usize,
) -> usize {
    header[0] = FIN | opcode.bits();
    if let Ok(short @ ..126) = u8::try_from(payload_bytes) {
        header[1] = short;
        2
    } else if let Ok(medium) = u16::try_from(payload_bytes) {
        header[1] = 126;
        header[2..4].copy_from_slice(&medium.to_be_bytes());
        4
    } else {
        header[1] = 127;
        header[2..10].copy_from_slice(&(payload_bytes as u64).to_be_bytes());
        10
    }
}

/// The parsed header of a server frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerFrameHeader {
    pub opcode: Opcode,
    pub header_bytes: usize,
    pub payload_bytes: usize,
}

/// Parses the header of a frame that this encoder built. Returns `None` if the header is
/// incomplete.
#[must_use]
pub fn parse_header(bytes: &[u8]) -> Option<ServerFrameHeader> {
    let [first, length, rest @ ..] = bytes else {
        return None;
    };

    let opcode = Opcode::from_bits(first & !FIN)?;
    let (header_bytes, payload_bytes) = match length {
        126 => (4, u64::from(u16::from_be_bytes(*rest.first_chunk()?))),
        127 => (10, u64::from_be_bytes(*rest.first_chunk()?)),
        short => (2, u64::from(*short)),
    };

    // The length fits `usize`, since the frame was built in memory.
    Some(ServerFrameHeader {
        opcode,
        header_bytes,
        payload_bytes: usize::try_from(payload_bytes).unwrap_or(usize::MAX),
    })
}

#[must_use]
pub fn text(payload: &[u8]) -> Bytes {
    frame(Opcode::Text, payload)
}

/// A ping frame. The peer echoes the payload.
#[must_use]
pub fn ping(payload: &[u8]) -> Bytes {
    frame(Opcode::Ping, payload)
}

/// Builds the response to a ping.
#[must_use]
pub fn pong(payload: &[u8]) -> Bytes {
    frame(Opcode::Pong, payload)
}

/// Builds a close frame. The reason is truncated to fit a control frame.
#[must_use]
pub fn close(code: CloseCode, reason: &str) -> Bytes {
    close_with_number(code.number(), reason)
}

/// Builds the response to a client's close frame. It echoes the client's code, or is empty if the
/// client sent no code.
#[must_use]
pub fn close_echo(number: Option<u16>) -> Bytes {
    match number {
        Some(number) => close_with_number(number, ""),
        None => frame(Opcode::Close, &[]),
    }
}

/// Like [`close`] with an arbitrary code.
#[must_use]
pub fn close_with_number(number: u16, reason: &str) -> Bytes {
    let reason = &reason[..reason.floor_char_boundary(CONTROL_PAYLOAD_BYTES_MAX - 2)];
    frame(
        Opcode::Close,
        &[&number.to_be_bytes(), reason.as_bytes()].concat(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_encoded_in_place_equals_one_built_alone() {
        for bytes in [0, 1, 125, 126, 65_535, 65_536] {
            let payload: Vec<u8> = (0..=u8::MAX).cycle().take(bytes).collect();
            let mut out = b"before".to_vec();
            push_text(&mut out, |out| out.extend_from_slice(&payload));
            assert_eq!(
                out,
                [b"before", &text(&payload)[..]].concat(),
                "{bytes} bytes"
            );
        }
    }

    #[test]
    fn header_length_follows_payload_length() {
        for (payload, header) in [(0, 2), (125, 2), (126, 4), (65_535, 4), (65_536, 10)] {
            let frame = text(&vec![b'a'; payload]);
            assert_eq!(frame.len(), header + payload);
            let mut pushed = Vec::new();
            push_header(&mut pushed, Opcode::Text, payload);
            assert_eq!(pushed, &frame[..header]);
            let want = ServerFrameHeader {
                opcode: Opcode::Text,
                header_bytes: header,
                payload_bytes: payload,
            };

            assert_eq!(parse_header(&frame), Some(want));
            assert_eq!(
                (parse_header(&pushed), parse_header(&pushed[..header - 1])),
                (Some(want), None)
            );
        }
    }

    #[test]
    fn close_reasons_fit_a_control_frame() {
        let frame = close(CloseCode::Undecodable, &"é".repeat(100));
        assert_eq!(frame.len(), 2 + 2 + 122);
        assert!(std::str::from_utf8(&frame[4..]).is_ok());
        assert_eq!(&close_echo(None)[..], [0x88, 0]);
        assert_eq!(&close_echo(Some(1000))[..], [0x88, 2, 0x03, 0xE8]);
    }
}
