//! The frames of a WebSocket to Muster.

use fastwebsockets::{Frame, OpCode, Payload, Role, WebSocket, WebSocketError};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, Join, ReadHalf, Sink, WriteHalf};

use crate::error::{Error, Result};
use crate::http_client::{HttpClient, RequestError};
use crate::limits::{self, INCOMING_BYTES_MAX};

type Io = TokioIo<Upgraded>;

/// Why a socket ended, or never opened.
pub enum Ended {
    /// Connecting again would not help.
    Refused(Error),
    /// The session cannot go on.
    Lost(Error),
    /// Muster sent a close frame.
    Closed(u16, String),
    /// The connection broke.
    Cut(Error),
}

impl From<Error> for Ended {
    fn from(error: Error) -> Self {
        Self::Cut(error)
    }
}

/// A key's function is asked each time, and once more if Muster refuses what it gave.
pub async fn open(
    http: &HttpClient,
    path: &str,
    subprotocol: Option<&str>,
) -> Result<(Reader, Writer), Ended> {
    match open_once(http, path, subprotocol).await {
        Err(Ended::Refused(_)) if http.key_fn.is_some() => {}
        opened => return opened,
    }
    open_once(http, path, subprotocol).await
}

async fn open_once(
    http: &HttpClient,
    path: &str,
    subprotocol: Option<&str>,
) -> Result<(Reader, Writer), Ended> {
    let no_key = |error: Error| Error::new(format_args!("the `key` function failed: {error}"));
    let http = http.with_current_key().await.map_err(no_key)?;
    let upgraded = http.websocket(path, subprotocol).await;
    upgraded.map(split).map_err(|error| match error {
        RequestError::Refused {
            status: status @ (401 | 403),
            message,
        } => Ended::Refused(Error::new(format_args!(
            "Muster rejected this key ({status} {message})"
        ))),
        RequestError::Refused { status, .. } => {
            Ended::Cut(WebSocketError::InvalidStatusCode(status).into())
        }
        RequestError::Unreachable { why, .. } => Ended::Cut(Error::new(why)),
        error => Ended::Cut(error.into()),
    })
}

pub fn split(upgraded: Io) -> (Reader, Writer) {
    // fastwebsockets only parses: its writer would make a system call for each frame, and block
    // reading while it waits.
    let (read, write) = tokio::io::split(upgraded);
    let mut socket =
        WebSocket::after_handshake(tokio::io::join(read, tokio::io::sink()), Role::Client);
    socket.set_auto_close(false);
    socket.set_auto_pong(false);
    socket.set_max_message_size(INCOMING_BYTES_MAX + 1);
    (
        Reader {
            socket,
            message: Vec::new(),
        },
        Writer {
            io: write,
            buffer: Vec::new(),
        },
    )
}

pub enum Received {
    Text(Vec<u8>),
    Ping(Vec<u8>),
}

pub struct Reader {
    socket: WebSocket<Join<ReadHalf<Io>, Sink>>,
    message: Vec<u8>,
}

impl Reader {
    /// Not cancel-safe: whoever drops this future must drop the socket.
    pub async fn next(&mut self) -> Result<Received, Ended> {
        loop {
            let frame = self.socket.read_frame().await.map_err(Error::new)?;
            match frame.opcode {
                OpCode::Pong => {}
                OpCode::Ping => return Ok(Received::Ping(frame.payload.to_vec())),
                OpCode::Close => {
                    let parts = frame.payload.split_first_chunk();
                    let (code, reason) = parts.map_or((1005, &[][..]), |(code, rest)| {
                        (u16::from_be_bytes(*code), rest)
                    });
                    return Err(Ended::Closed(
                        code,
                        String::from_utf8_lossy(reason).into_owned(),
                    ));
                }
                OpCode::Text | OpCode::Binary | OpCode::Continuation => {
                    let bytes = self.message.len() + frame.payload.len();
                    limits::check("Muster's frame", bytes, INCOMING_BYTES_MAX)
                        .map_err(Ended::Lost)?;
                    self.message.extend_from_slice(&frame.payload);
                    if frame.fin {
                        return Ok(Received::Text(std::mem::take(&mut self.message)));
                    }
                }
            }
        }
    }
}

/// Gathers frames for one write.
pub struct Writer {
    io: WriteHalf<Io>,
    buffer: Vec<u8>,
}

impl Writer {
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
