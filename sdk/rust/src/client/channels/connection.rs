//! Keeps a subscription's WebSocket connected, and queues its events for the application.
//!
//! The queue has a budget of bytes. When the application reads too slowly, the connection closes,
//! and resumes after the application has emptied the queue.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::events::ChannelEvent;
use super::requests::rejection;
use super::resumption::{Resumption, ServerFrame, SubscribeOptions};
use crate::client::transport::api::{Api, Backoff};
use crate::error::{Error, Result};
use crate::socket::{self, SocketEnd, SocketMessage, SocketReader, SocketWriter};

const UNREAD_BYTES_MAX: u32 = 16 * 1024 * 1024;
const UNREAD_FRAMES_MAX: u32 = 10_000;
/// A small frame counts as this many bytes, so that one budget enforces both limits.
const FRAME_COST_MIN: u32 = UNREAD_BYTES_MAX.div_ceil(UNREAD_FRAMES_MAX);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PING_AFTER: Duration = Duration::from_secs(10);
const PONG_TIMEOUT: Duration = Duration::from_secs(20);
const INVALID_KEY_CLOSE_CODES: [u16; 2] = [4001, 4002];
/// The close codes for a forbidden channel, a suspended account and an operator's disconnect.
const FINAL_CLOSE_CODES: [u16; 3] = [4003, 4012, 4020];
const TEMPORARY_ERRORS: [&str; 2] = ["backend_error", "internal_error"];

/// The events of one frame. Dropping the value returns the frame's bytes to the queue's budget.
pub struct UnreadEvents {
    pub events: Vec<ChannelEvent>,
    _budget: OwnedSemaphorePermit,
}

/// Why a connection has ended.
enum ConnectionEnd {
    QueueFull,
    Socket(SocketEnd),
    Failed(Error),
}

pub struct ChannelConnection {
    api: Arc<Api>,
    path: &'static str,
    resumption: Resumption,
    backoff: Backoff,
    /// Whether the server has welcomed the current connection.
    is_key_accepted: bool,
    budget: Arc<Semaphore>,
    queue: mpsc::Sender<Result<UnreadEvents>>,
    /// Receives the outcome of the first subscription, and is `None` afterwards.
    on_subscribed: Option<oneshot::Sender<Result>>,
}

impl ChannelConnection {
    pub fn new(
        api: Arc<Api>,
        options: SubscribeOptions,
        on_subscribed: oneshot::Sender<Result>,
    ) -> (Self, mpsc::Receiver<Result<UnreadEvents>>) {
        let (queue, receiver) = mpsc::channel(UNREAD_FRAMES_MAX as usize);
        let path = if options.direct {
            "/v1/listen?direct=true"
        } else {
            "/v1/listen"
        };

        let connection = Self {
            api,
            path,
            resumption: Resumption::new(options),
            backoff: Backoff::default(),
            is_key_accepted: false,
            budget: Arc::new(Semaphore::new(UNREAD_BYTES_MAX as usize)),
            queue,
            on_subscribed: Some(on_subscribed),
        };
        (connection, receiver)
    }

    /// Runs until the subscription fails, and then passes the error on. The application may have
    /// dropped the subscription by then.
    pub async fn run(mut self) {
        let error = self.stay_connected().await;
        match self.on_subscribed.take() {
            Some(on_subscribed) => drop(on_subscribed.send(Err(error))),
            None => drop(self.queue.send(Err(error)).await),
        }
    }

    async fn stay_connected(&mut self) -> Error {
        let mut has_renewed_key = false;
        loop {
            let end = self.connect().await;

            // The server rejects a key only after the upgrade, so `socket::open` does not give a key
            // function its second chance.
            let is_key_rejected = !self.is_key_accepted
                && matches!(&end, ConnectionEnd::Socket(SocketEnd::Closed(code, _))
                    if INVALID_KEY_CLOSE_CODES.contains(code));
            has_renewed_key = is_key_rejected && self.api.http.key_fn.is_some() && !has_renewed_key;
            if has_renewed_key {
                continue;
            }

            let error = match end {
                ConnectionEnd::QueueFull => {
                    drop(self.budget.acquire_many(UNREAD_BYTES_MAX).await);
                    continue;
                }
                ConnectionEnd::Socket(end) => {
                    socket_error(&self.api, end, self.is_key_accepted).await
                }
                ConnectionEnd::Failed(error) => error,
            };

            let has_subscribed = self.on_subscribed.is_none();
            if has_subscribed && error.is_retryable() {
                self.backoff.pause(&error).await;
            } else if let Err(error) = self.backoff.pause_or_fail(error, false).await {
                return error;
            }
        }
    }

    /// Opens one connection, and serves it until it ends.
    async fn connect(&mut self) -> ConnectionEnd {
        self.is_key_accepted = false;
        let opening = socket::open(&self.api.http, self.path, None);
        let (mut reader, mut writer) = match timeout(CONNECT_TIMEOUT, opening).await {
            Ok(Ok(socket)) => socket,
            Ok(Err(end)) => return ConnectionEnd::Socket(end),
            Err(_) => return ConnectionEnd::Failed(self.api.unreachable("timed out")),
        };

        loop {
            let text = match next_text(&mut reader, &mut writer).await {
                Ok(text) => text,
                Err(end) => return ConnectionEnd::Socket(end),
            };
            if let Err(end) = self.on_frame(&text, &mut writer).await {
                return end;
            }
        }
    }

    async fn on_frame(
        &mut self,
        text: &[u8],
        writer: &mut SocketWriter,
    ) -> Result<(), ConnectionEnd> {
        // The budget is taken first, so that the position never passes a message that is not queued.
        let bytes = u32::try_from(text.len()).unwrap_or(u32::MAX);
        let cost = bytes.clamp(FRAME_COST_MIN, UNREAD_BYTES_MAX);
        let Ok(budget) = self.budget.clone().try_acquire_many_owned(cost) else {
            return Err(ConnectionEnd::QueueFull);
        };

        let frame: ServerFrame = serde_json::from_slice(text).map_err(|error| {
            let message = format!("Muster's frame cannot be read: {error}");
            ConnectionEnd::Failed(Error::coded("invalid_response", message))
        })?;
        match frame.kind.as_str() {
            "welcome" => {
                self.is_key_accepted = true;
                writer.text(self.resumption.subscribe_frame().to_string().as_bytes());
            }
            "ack" => {
                self.backoff = Backoff::default();
                if let Some(on_subscribed) = self.on_subscribed.take() {
                    drop(on_subscribed.send(Ok(())));
                }
            }
            "error" => {
                let is_temporary = TEMPORARY_ERRORS.contains(&frame.code.as_str());
                let error = Error::coded(&frame.code, &frame.message).retryable_if(is_temporary);
                return Err(ConnectionEnd::Failed(error));
            }
            _ => {}
        }

        let events = self.resumption.apply(frame);
        if !events.is_empty() {
            let unread = UnreadEvents {
                events,
                _budget: budget,
            };
            // Sending fails only if the subscription was dropped, which also aborts this task.
            drop(self.queue.send(Ok(unread)).await);
        }
        Ok(())
    }
}

/// Sends what the writer has gathered, and returns the next text frame. Meanwhile, it answers the
/// server's pings, and pings a silent server.
async fn next_text(
    reader: &mut SocketReader,
    writer: &mut SocketWriter,
) -> Result<Vec<u8>, SocketEnd> {
    loop {
        writer.flush().await?;

        // Reading is not cancel-safe, so the same future continues after the ping.
        let mut reading = pin!(reader.next());
        let message = if let Ok(message) = timeout(PING_AFTER, &mut reading).await {
            message?
        } else {
            writer.text(br#"{"type":"ping"}"#);
            writer.flush().await?;
            let answer = timeout(PONG_TIMEOUT, reading).await;
            answer.map_err(|_| Error::new("the server does not answer"))??
        };

        match message {
            SocketMessage::Text(text) => return Ok(text),
            SocketMessage::Ping(payload) => writer.pong(&payload),
        }
    }
}

/// Converts the end of a socket into an error, which is retryable if a new connection may succeed.
async fn socket_error(api: &Api, end: SocketEnd, is_key_accepted: bool) -> Error {
    match end {
        SocketEnd::Refused(_) => rejection(api).await,
        SocketEnd::Incompatible(error) => error,
        // A key that worked at first may only have expired or been replaced. The next connection
        // will tell.
        SocketEnd::Closed(code, _)
            if INVALID_KEY_CLOSE_CODES.contains(&code) && !is_key_accepted =>
        {
            rejection(api).await
        }
        SocketEnd::Closed(code, reason) if FINAL_CLOSE_CODES.contains(&code) => Error::coded(
            "disconnected",
            format!("Muster has ended the subscription ({code} {reason})."),
        ),
        SocketEnd::Closed(code, reason) => {
            api.unreachable(format!("the WebSocket was closed: {code} {reason}"))
        }
        SocketEnd::Cut(why) | SocketEnd::Lost(why) => {
            api.unreachable(format!("the WebSocket connection failed: {why}"))
        }
    }
}
