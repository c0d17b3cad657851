//! Server-side WebSocket frames (RFC 6455): a decoder over a byte slice and an encoder into bytes.
//!
//! Muster has its own codec so that it can limit fragments, check masks, unmask in place and assign
//! a close code to every error. A library performs only the handshake.
//!
//! # Layout
//! * [`decoder`] turns client frames into messages, and checks masks, lengths, fragments and text.
//! * [`encoder`] builds server frames. A frame is built once, however many sockets it is sent to.
//! * [`close_code`] lists the close codes that the server sends, and validates those it receives.

pub mod close_code;
pub mod decoder;
pub mod encoder;

pub use close_code::CloseCode;
pub use decoder::{DecodedFrame, DecoderLimits, FrameDecoder, ProtocolError};

/// Frame opcodes (RFC 6455 §5.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opcode {
    /// Continues a fragmented message.
    Continuation,
    /// UTF-8 text.
    Text,
    Binary,
    Close,
    /// Asks for a pong.
    Ping,
    Pong,
}

impl Opcode {
    fn from_bits(bits: u8) -> Option<Self> {
        Some(match bits {
            0x0 => Self::Continuation,
            0x1 => Self::Text,
            0x2 => Self::Binary,
            0x8 => Self::Close,
            0x9 => Self::Ping,
            0xA => Self::Pong,
            _ => return None,
        })
    }

    fn bits(self) -> u8 {
        match self {
            Self::Continuation => 0x0,
            Self::Text => 0x1,
            Self::Binary => 0x2,
            Self::Close => 0x8,
            Self::Ping => 0x9,
            Self::Pong => 0xA,
        }
    }

    fn is_control(self) -> bool {
        matches!(self, Self::Close | Self::Ping | Self::Pong)
    }
}
