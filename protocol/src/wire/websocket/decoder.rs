//! Decodes a client's WebSocket frames into messages.
//!
//! The caller owns the input buffer. If the buffer ends in the middle of a frame, the caller can
//! simply try again when more bytes have arrived. The only state that the decoder keeps is the
//! fragments of an unfinished message.
//!
//! The decoder makes the checks that libraries usually leave to the caller: the mask bit, the
//! announced length (before any payload is stored), the number and total size of fragments, the
//! UTF-8 of a reassembled message, the size of control frames, and close codes.

use super::Opcode;
use super::close_code::{self, CloseCode};
use crate::limits::CONTROL_PAYLOAD_BYTES_MAX;

/// The limits on one connection's messages.
#[derive(Clone, Copy, Debug)]
pub struct DecoderLimits {
    /// Maximum size of a message, over all its fragments.
    pub message_bytes_max: usize,
    /// Maximum fragments per message.
    pub fragments_max: usize,
}

/// The client violated the protocol, and the connection must be closed with this code and reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct ProtocolError {
    pub code: CloseCode,
    /// For the close frame and the log.
    pub reason: &'static str,
}

const fn protocol_error(reason: &'static str) -> ProtocolError {
    ProtocolError {
        code: CloseCode::ProtocolError,
        reason,
    }
}

const TOO_BIG: ProtocolError = ProtocolError {
    code: CloseCode::TooBig,
    reason: "message too large",
};
const BAD_TEXT: ProtocolError = ProtocolError {
    code: CloseCode::InvalidText,
    reason: "text is not UTF-8",
};

/// The result of decoding the start of a buffer.
#[derive(Debug, PartialEq, Eq)]
pub enum DecodedFrame<'a> {
    /// More bytes must be read before the frame can be decoded. The frame is at least `need` bytes
    /// long, which is more than the buffer contains.
    Incomplete {
        /// The size of the frame including its header, as far as it is known yet.
        need: usize,
    },
    /// The frame was a fragment of an unfinished message, and has been buffered.
    Fragment {
        /// Bytes to drop from the front of the buffer.
        consumed: usize,
    },
    /// A complete text message with valid UTF-8.
    Text {
        /// Bytes to drop from the front of the buffer.
        consumed: usize,
        text: &'a str,
    },
    /// A complete binary message.
    Binary {
        /// Bytes to drop from the front of the buffer.
        consumed: usize,
        data: &'a [u8],
    },
    /// The caller must respond with a pong that has the same payload.
    Ping {
        /// Bytes to drop from the front of the buffer.
        consumed: usize,
        /// At most 125 bytes.
        payload: &'a [u8],
    },
    /// The client's response to a ping. It shows that the client has read the ping with the same
    /// payload.
    Pong {
        /// Bytes to drop from the front of the buffer.
        consumed: usize,
        /// At most 125 bytes.
        payload: &'a [u8],
    },
    /// The client is closing the connection. The rest of the buffer must be ignored.
    Close {
        /// The close code, if the client gave one.
        code: Option<u16>,
        reason: &'a str,
    },
}

/// The decoder of one connection. It allocates memory only while it reassembles a fragmented
/// message.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    fragmented: Option<Box<FragmentedMessage>>,
}

#[derive(Debug)]
struct FragmentedMessage {
    opcode: Opcode,
    data: Vec<u8>,
    fragments: usize,
    /// Whether the last call to `decode` returned this message. The next call then drops it.
    is_complete: bool,
}

struct ClientFrameHeader {
    fin: bool,
    opcode: Opcode,
    mask: [u8; 4],
    header_bytes: usize,
    payload_bytes: usize,
}

impl FrameDecoder {
    /// Returns whether a fragmented message is buffered.
    #[must_use]
    pub fn has_buffered_fragments(&self) -> bool {
        self.fragmented.is_some()
    }

    /// Returns the size of the unfinished fragmented message, or 0 if there is none.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.fragmented
            .as_ref()
            .filter(|message| !message.is_complete)
            .map_or(0, |message| message.data.len())
    }

    /// Decodes the first frame of `buffer`, unmasking it in place.
    ///
    /// # Errors
    /// Fails if the client violated the protocol. The caller must close the connection with the
    /// error's code.
    pub fn decode<'a>(
        &'a mut self,
        buffer: &'a mut [u8],
        limits: DecoderLimits,
    ) -> Result<DecodedFrame<'a>, ProtocolError> {
        if self
            .fragmented
            .as_ref()
            .is_some_and(|message| message.is_complete)
        {
            self.fragmented = None;
        }

        let header = match parse_header(buffer)? {
            Ok(header) => header,
            Err(need) => return Ok(DecodedFrame::Incomplete { need }),
        };
        self.validate_header(&header, limits)?;
        let consumed = header.header_bytes + header.payload_bytes;
        if buffer.len() < consumed {
            return Ok(DecodedFrame::Incomplete { need: consumed });
        }

        let payload = &mut buffer[header.header_bytes..consumed];
        unmask(payload, header.mask);
        match header.opcode {
            Opcode::Ping => Ok(DecodedFrame::Ping { consumed, payload }),
            Opcode::Pong => Ok(DecodedFrame::Pong { consumed, payload }),
            Opcode::Close => parse_close(payload),
            Opcode::Text | Opcode::Binary if header.fin => {
                complete_message(header.opcode, payload, consumed)
            }
            opcode => self.append_fragment(opcode, header.fin, payload, consumed),
        }
    }

    fn validate_header(
        &self,
        header: &ClientFrameHeader,
        limits: DecoderLimits,
    ) -> Result<(), ProtocolError> {
        if header.opcode.is_control() {
            if !header.fin {
                return Err(protocol_error("a control frame must not be fragmented"));
            }
            if header.payload_bytes > CONTROL_PAYLOAD_BYTES_MAX {
                return Err(protocol_error("control frame over 125 bytes"));
            }
            return Ok(());
        }

        let buffered_bytes = match (&self.fragmented, header.opcode) {
            (None, Opcode::Continuation) => {
                return Err(protocol_error(
                    "continuation frame without a preceding fragment",
                ));
            }
            (Some(_), Opcode::Text | Opcode::Binary) => {
                return Err(protocol_error(
                    "a new message began before the last fragment of the previous message",
                ));
            }
            (Some(message), _) => {
                if message.fragments >= limits.fragments_max {
                    return Err(ProtocolError {
                        code: CloseCode::TooBig,
                        reason: "too many fragments",
                    });
                }
                message.data.len()
            }
            (None, _) => 0,
        };

        if header.payload_bytes > limits.message_bytes_max.saturating_sub(buffered_bytes) {
            return Err(TOO_BIG);
        }
        Ok(())
    }

    fn append_fragment<'a>(
        &'a mut self,
        opcode: Opcode,
        fin: bool,
        payload: &[u8],
        consumed: usize,
    ) -> Result<DecodedFrame<'a>, ProtocolError> {
        let message = self.fragmented.get_or_insert_with(|| {
            Box::new(FragmentedMessage {
                opcode,
                data: Vec::new(),
                fragments: 0,
                is_complete: false,
            })
        });
        message.data.extend_from_slice(payload);
        message.fragments += 1;
        if !fin {
            return Ok(DecodedFrame::Fragment { consumed });
        }

        message.is_complete = true;
        complete_message(message.opcode, &message.data, consumed)
    }
}

fn complete_message(
    opcode: Opcode,
    data: &[u8],
    consumed: usize,
) -> Result<DecodedFrame<'_>, ProtocolError> {
    if opcode == Opcode::Binary {
        return Ok(DecodedFrame::Binary { consumed, data });
    }
    let text = simdutf8::basic::from_utf8(data).map_err(|_| BAD_TEXT)?;
    Ok(DecodedFrame::Text { consumed, text })
}

/// Parses the header of the first frame. If the header is incomplete, the inner `Err` is the number
/// of bytes that the buffer must contain before it is worth trying again.
fn parse_header(buffer: &[u8]) -> Result<Result<ClientFrameHeader, usize>, ProtocolError> {
    let [first, second, rest @ ..] = buffer else {
        return Ok(Err(2));
    };
    if first & 0x70 != 0 {
        return Err(protocol_error("reserved bits are set"));
    }

    let opcode = Opcode::from_bits(first & 0x0F).ok_or(protocol_error("unknown opcode"))?;
    if second & 0x80 == 0 {
        return Err(protocol_error("a client must mask its WebSocket frames"));
    }

    let short_length = second & 0x7F;
    let length_bytes = match short_length {
        126 => 2,
        127 => 8,
        _ => 0,
    };
    let header_bytes = 2 + length_bytes + 4;
    if buffer.len() < header_bytes {
        return Ok(Err(header_bytes));
    }

    let (length, rest) = rest.split_at(length_bytes);
    let payload_bytes = match length_bytes {
        0 => u64::from(short_length),
        _ => length
            .iter()
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte)),
    };

    let is_minimal_encoding = match length_bytes {
        0 => true,
        2 => payload_bytes > 125,
        _ => payload_bytes > 65_535 && payload_bytes >> 63 == 0,
    };
    if !is_minimal_encoding {
        return Err(protocol_error(
            "a frame's length must be encoded in as few bytes as possible",
        ));
    }

    let payload_bytes = usize::try_from(payload_bytes).map_err(|_| TOO_BIG)?;
    let mask = [rest[0], rest[1], rest[2], rest[3]];
    Ok(Ok(ClientFrameHeader {
        fin: first & 0x80 != 0,
        opcode,
        mask,
        header_bytes,
        payload_bytes,
    }))
}

fn parse_close(payload: &[u8]) -> Result<DecodedFrame<'_>, ProtocolError> {
    match payload {
        [] => Ok(DecodedFrame::Close {
            code: None,
            reason: "",
        }),
        [_] => Err(protocol_error(
            "a close frame's payload must not be exactly one byte",
        )),
        [high, low, reason @ ..] => {
            let code = u16::from_be_bytes([*high, *low]);
            if !close_code::may_be_received(code) {
                return Err(protocol_error("invalid close code"));
            }
            let reason = simdutf8::basic::from_utf8(reason).map_err(|_| BAD_TEXT)?;
            Ok(DecodedFrame::Close {
                code: Some(code),
                reason,
            })
        }
    }
}

/// XORs the payload with the mask. It works on 8-byte words, so that the compiler can vectorize the
/// loop.
fn unmask(payload: &mut [u8], mask: [u8; 4]) {
    let wide = u64::from_ne_bytes([
        mask[0], mask[1], mask[2], mask[3], mask[0], mask[1], mask[2], mask[3],
    ]);
    let (words, rest) = payload.as_chunks_mut::<8>();
    for word in words {
        *word = (u64::from_ne_bytes(*word) ^ wide).to_ne_bytes();
    }

    for (byte, mask) in rest.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= mask;
    }
}

#[cfg(test)]
mod tests;
