//! Opens a WebSocket to Muster, and reads and writes its frames.

use fastwebsockets::{Frame, OpCode, Payload, Role, WebSocket, WebSocketError};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, Join, ReadHalf, Sink, WriteHalf};

use crate::error::{Error, Result};
use crate::http_client::{HttpClient, RequestError};
use crate::limits::{INCOMING_BYTES_MAX, check_size};

type Io = TokioIo<Upgraded>;

/// Why a socket ended, or never opened.
pub enum SocketEnd {
    /// The server rejected the credential, so connecting again would not help.
    Refused(Error),
    /// The server or this library is too old for the other, so connecting again would not help.
    Incompatible(Error),
    /// The session cannot be resumed.
    Lost(Error),
    /// Muster sent a close frame.
    Closed(u16, String),
    /// The connection broke.
    Cut(Error),
}

impl From<Error> for SocketEnd {
    fn from(error: Error) -> Self {
        Self::Cut(error)
    }
}

/// Opens a socket. If the server rejects a key that came from a key function, this calls the
/// function again and retries once.
pub async fn open(
    http: &HttpClient,
    path: &str,
    subprotocol: Option<&str>,
) -> Result<(SocketReader, SocketWriter), SocketEnd> {
    match open_once(http, path, subprotocol).await {
        Err(SocketEnd::Refused(_)) if http.key_fn.is_some() => {}
        opened => return opened,
    }
    open_once(http, path, subprotocol).await
}

async fn open_once(
    http: &HttpClient,
    path: &str,
    subprotocol: Option<&str>,
) -> Result<(SocketReader, SocketWriter), SocketEnd> {
    let no_key = |error: Error| Error::new(format_args!("the `key` function failed: {error}"));
    let http = http.with_current_key().await.map_err(no_key)?;
    let upgraded = http.websocket(path, subprotocol).await;
    upgraded.map(split).map_err(|error| match error {
        RequestError::Refused {
            status: status @ (401 | 403),
            message,
        } => SocketEnd::Refused(Error::new(format_args!(
            "Muster rejected this key ({status} {message})"
        ))),
        RequestError::Refused { status, .. } => {
            SocketEnd::Cut(WebSocketError::InvalidStatusCode(status).into())
        }
        RequestError::Incompatible { code, message } => {
            SocketEnd::Incompatible(Error::coded(code, message))
        }
        RequestError::Unreachable { why, .. } => SocketEnd::Cut(Error::new(why)),
        error => SocketEnd::Cut(error.into()),
    })
}

pub fn split(upgraded: Io) -> (SocketReader, SocketWriter) {
    // fastwebsockets is used only for parsing, not for writing. Its writer would make a system call
    // for each frame, and a write that has to wait would also block reading.
    let (read, write) = tokio::io::split(upgraded);
    let mut socket =
        WebSocket::after_handshake(tokio::io::join(read, tokio::io::sink()), Role::Client);
    socket.set_auto_close(false);
    socket.set_auto_pong(false);
    socket.set_max_message_size(INCOMING_BYTES_MAX + 1);
    (
        SocketReader {
            socket,
            message: Vec::new(),
        },
        SocketWriter {
            io: write,
            buffer: Vec::new(),
        },
    )
}

pub enum SocketMessage {
    Text(Vec<u8>),
    Ping(Vec<u8>),
}

pub struct SocketReader {
    socket: WebSocket<Join<ReadHalf<Io>, Sink>>,
    message: Vec<u8>,
}

impl SocketReader {
    /// Returns the next message. This is not cancel-safe: a caller that drops the future must also
    /// drop the socket.
    pub async fn next(&mut self) -> Result<SocketMessage, SocketEnd> {
        loop {
            let frame = self.socket.read_frame().await.map_err(Error::new)?;
            match frame.opcode {
                OpCode::Pong => {}
                OpCode::Ping => return Ok(SocketMessage::Ping(frame.payload.to_vec())),
                OpCode::Close => {
                    let parts = frame.payload.split_first_chunk();
                    let (code, reason) = parts.map_or((1005, &[][..]), |(code, rest)| {
                        (u16::from_be_bytes(*code), rest)
                    });
                    return Err(SocketEnd::Closed(
                        code,
                        String::from_utf8_lossy(reason).into_owned(),
                    ));
                }
                OpCode::Text | OpCode::Binary | OpCode::Continuation => {
                    let bytes = self.message.len() + frame.payload.len();
                    check_size("Muster's frame", bytes, INCOMING_BYTES_MAX)
                        .map_err(SocketEnd::Lost)?;
                    self.message.extend_from_slice(&frame.payload);
                    if frame.fin {
                        return Ok(SocketMessage::Text(std::mem::take(&mut self.message)));
                    }
                }
            }
        }
    }
}

/// Gathers frames for one write.
pub struct SocketWriter {
    io: WriteHalf<Io>,
    buffer: Vec<u8>,
}

impl SocketWriter {
    pub fn text(&mut self, text: &[u8]) {
        self.add(Frame::text(Payload::Borrowed(text)));
    }

    pub fn pong(&mut self, payload: &[u8]) {
        self.add(Frame::pong(Payload::Borrowed(payload)));
    }

    fn add(&mut self, mut frame: Frame<'_>) {
        frame.mask();
        let mut head = [0; 16];
        let length = frame.fmt_head(&mut head);
        self.buffer.extend_from_slice(&head[..length]);
        self.buffer.extend_from_slice(&frame.payload);
    }

    pub async fn flush(&mut self) -> Result {
        self.io.write_all(&self.buffer).await?;
        self.buffer.clear();
        Ok(self.io.flush().await?)
    }
}
