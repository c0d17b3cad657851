//! Keeps this process connected to Muster while it runs hosted agents. This module opens a session,
//! resumes the session after a dropped connection, and passes each incoming frame to its instance.
//!
//! Two WebSocket close codes are special. The code 1002 means a protocol error, and 4403 means that
//! Muster rejects one of this process's agent classes.

use std::collections::HashMap;
use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::class::Class;
use super::connection::{InboxSender, InstanceInbox, InstanceInput};
use super::frame::{IncomingFrame, OutgoingFrame};
use super::limits::ServerLimits;
use super::link::Link;
use super::remote::Agents;
use super::sender::InstanceSender;
use crate::Log;
use crate::error::{Error, Result};
use crate::http_client::HttpClient;
use crate::socket::{self, SocketEnd, SocketMessage, SocketReader, SocketWriter};

/// How long the host tries to resume a session before it stops its instances. After 2 s, Muster
/// starts the instances on another host. This host must give up sooner, or an instance could run on
/// two hosts at once.
const RESUME_WITHIN: Duration = Duration::from_millis(1_500);
/// The host ends its session if it receives nothing for this long. Muster gives up on a silent host
/// after 8 s. The host must give up sooner, or an instance could run on two hosts at once.
const SILENCE_MAX: Duration = Duration::from_secs(6);
const ACK_EVERY: Duration = Duration::from_secs(2);
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The host's main loop, with the configuration that all its sessions share.
pub struct SessionRunner {
    pub http: HttpClient,
    pub classes: Vec<Class>,
    pub slots: usize,
    pub log: Log,
    pub agents: Agents,
    pub drain: CancellationToken,
    pub ready: watch::Sender<bool>,
}

struct Socket {
    reader: SocketReader,
    writer: SocketWriter,
    welcome: Box<IncomingFrame>,
}

impl SessionRunner {
    /// Runs one session after another, until the host has drained or Muster rejects it.
    pub async fn run(self) -> Result {
        let mut pause = PAUSE_MIN;
        let mut opened = None;
        let mut last_error = None;
        loop {
            let began = Instant::now();
            let connect = async {
                match opened.take() {
                    Some(socket) => Ok(socket),
                    None => self.connect(None, began + CONNECT_WITHIN).await,
                }
            };
            let ended = match self.drain.run_until_cancelled(Box::pin(connect)).await {
                None => return Ok(()),
                Some(Err(ended)) => Err(ended),
                Some(Ok(socket)) => {
                    last_error = None;
                    Box::pin(self.session(socket)).await
                }
            };

            // Discard the session's state, which makes all pending requests fail. Do this even
            // after a failed connection attempt, so that requests do not pile up during an outage.
            self.agents.renew_link();
            let error = match ended {
                Err(SocketEnd::Refused(error) | SocketEnd::Incompatible(error)) => {
                    return Err(error);
                }
                _ if self.drain.is_cancelled() => return Ok(()),
                Ok(socket) => {
                    opened = Some(socket);
                    Error::new(
                        "the host reconnected, but the server had already ended the host's previous \
                         session",
                    )
                }
                Err(SocketEnd::Lost(error) | SocketEnd::Cut(error)) => error,
                Err(SocketEnd::Closed(code, reason)) => Error::new(format_args!(
                    "the WebSocket was closed with {code} {reason}"
                )),
            };

            // Log an outage once, and not for each attempt.
            if last_error.as_ref() != Some(&error) {
                (self.log)(&format!(
                    "no connection to Muster at {}: {error}",
                    self.http.authority()
                ));
            }

            last_error = Some(error);
            if opened.is_none() {
                pause = if began.elapsed() > PAUSE_MAX {
                    PAUSE_MIN
                } else {
                    PAUSE_MAX.min(pause * 2)
                };
                self.drain.run_until_cancelled(sleep(jitter(pause))).await;
            }
        }
    }

    /// Runs one session until it ends. After a disconnect, the host reconnects and asks to resume
    /// the session. If Muster starts a new session instead, this function returns that session's
    /// socket.
    async fn session(&self, socket: Socket) -> Result<Socket, SocketEnd> {
        let names: Vec<&str> = self
            .classes
            .iter()
            .map(|class| class.name.as_str())
            .collect();
        let names = if names.is_empty() {
            "no classes".to_owned()
        } else {
            names.join(", ")
        };

        for warning in &socket.welcome.warnings {
            (self.log)(warning);
        }
        (self.log)(&format!("hosting {names} at {}", self.http.authority()));
        self.ready.send_replace(true);
        let id = socket.welcome.session.clone();
        let session = Session {
            runner: self,
            id,
            link: self.agents.link(),
            instances: Arc::default(),
        };

        let drain = async {
            self.drain.cancelled().await;
            session.link.push([r#"{"t":"drain"}"#.into()]);
            pending().await
        };
        tokio::select! {
            ended = session.run(socket) => ended,
            never = drain => never,
        }
    }

    async fn connect(
        &self,
        resume: Option<&Session<'_>>,
        deadline: Instant,
    ) -> Result<Socket, SocketEnd> {
        let hello = OutgoingFrame::new("hello")
            .with("library", concat!("rust/", env!("CARGO_PKG_VERSION")))
            .with(
                "classes",
                self.classes
                    .iter()
                    .map(Class::announcement)
                    .collect::<Vec<_>>(),
            )
            .with("slots", self.slots)
            .maybe("resume", resume.map(|session| &session.id))
            .maybe("got", resume.map(|session| session.link.got()))
            .finish()?;

        let greet = async {
            let (mut reader, mut writer) =
                socket::open(&self.http, "/socket/host", Some("muster-host.1")).await?;
            writer.text(&hello);
            writer.flush().await?;

            loop {
                match reader.next().await? {
                    SocketMessage::Ping(payload) => writer.pong(&payload),
                    SocketMessage::Text(text) => {
                        let welcome = IncomingFrame::read(&text)?;
                        if welcome.t == "welcome" {
                            return Ok(Socket {
                                reader,
                                writer,
                                welcome,
                            });
                        }
                    }
                }
            }
        };

        match timeout_at(deadline, Box::pin(greet)).await {
            Ok(Err(SocketEnd::Closed(code @ (1002 | 4403), reason))) => Err(refused(code, &reason)),
            Ok(other) => other,
            Err(_) => Err(SocketEnd::Lost(Error::new(
                "the server did not respond in time",
            ))),
        }
    }
}

impl Drop for SessionRunner {
    fn drop(&mut self) {
        self.agents.link().ended.cancel();
    }
}

fn refused(code: u16, reason: &str) -> SocketEnd {
    SocketEnd::Refused(Error::new(format_args!(
        "Muster rejected this host ({code}): {reason}"
    )))
}

/// Returns a random duration between half of `pause` and all of it, so that the hosts of a
/// restarted node do not reconnect all at once.
fn jitter(pause: Duration) -> Duration {
    pause * (256 + u32::from(RandomState::new().hash_one(()).to_le_bytes()[0])) / 512
}

struct Session<'a> {
    runner: &'a SessionRunner,
    id: String,
    link: Arc<Link>,
    /// The inboxes of the running instances. The key is the number that Muster assigned to the
    /// instance in the `start` frame.
    instances: Arc<Mutex<HashMap<u64, InboxSender>>>,
}

impl Session<'_> {
    async fn run(&self, mut socket: Socket) -> Result<Socket, SocketEnd> {
        loop {
            self.link
                .rewind(
                    socket.welcome.got,
                    ServerLimits::from_welcome(&socket.welcome),
                )
                .map_err(SocketEnd::Lost)?;
            let (pings, pongs) = mpsc::channel(4);
            let Err(ended) = tokio::select! {
                ended = self.read(socket.reader, pings) => ended,
                never = self.write(socket.writer, pongs) => Ok(never),
            };
            match ended {
                SocketEnd::Closed(4403, reason) => return Err(refused(4403, &reason)),
                SocketEnd::Closed(1000, _) if self.runner.drain.is_cancelled() => {
                    return Err(ended);
                }
                SocketEnd::Closed(1002, _)
                | SocketEnd::Lost(_)
                | SocketEnd::Refused(_)
                | SocketEnd::Incompatible(_) => {
                    return Err(ended);
                }
                SocketEnd::Closed(..) | SocketEnd::Cut(_) => socket = self.resume().await?,
            }

            if !socket.welcome.resumed {
                return Ok(socket);
            }
        }
    }

    async fn resume(&self) -> Result<Socket, SocketEnd> {
        let deadline = Instant::now() + RESUME_WITHIN;
        loop {
            match self.runner.connect(Some(self), deadline).await {
                Err(SocketEnd::Cut(_) | SocketEnd::Closed(..))
                    if Instant::now() + PAUSE_MIN < deadline =>
                {
                    sleep(PAUSE_MIN).await
                }
                other => return other,
            }
        }
    }

    async fn write(&self, mut writer: SocketWriter, mut pongs: mpsc::Receiver<Vec<u8>>) -> ! {
        let mut acks = interval(ACK_EVERY);
        acks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let batch = self.link.next_batch();
            for frame in &batch {
                writer.text(frame);
            }
            if writer.flush().await.is_err() {
                // Leave it to the reader to report the failure. The reader may still receive a
                // close frame that says why the socket was closed.
                pending::<!>().await;
            }

            tokio::select! {
                biased;
                _ = acks.tick() => self.link.ack_next(),
                Some(payload) = pongs.recv() => writer.pong(&payload),
                () = async {}, if !batch.is_empty() => {}
                () = self.link.work.notified() => {}
            }
        }
    }

    async fn read(
        &self,
        mut reader: SocketReader,
        pings: mpsc::Sender<Vec<u8>>,
    ) -> Result<!, SocketEnd> {
        loop {
            let since = Instant::now();
            let received = match timeout(SILENCE_MAX, reader.next()).await {
                // Check the elapsed time even if a frame has arrived. If the process was suspended,
                // the frame is stale, and its instance may have moved to another host.
                Ok(received) if since.elapsed() < SILENCE_MAX => received?,
                _ => return Err(SocketEnd::Lost(Error::new("the server stopped responding"))),
            };

            match received {
                SocketMessage::Ping(payload) => drop(pings.try_send(payload)),
                SocketMessage::Text(text) => self.dispatch(&text).map_err(SocketEnd::Lost)?,
            }
        }
    }

    fn dispatch(&self, text: &[u8]) -> Result {
        let frame = IncomingFrame::read(text)?;
        if frame.t == "ack" {
            return self.link.acknowledge(frame.got);
        }

        self.link.count_received(text.len());
        // `t` is the frame's type, and `i` is the number of its instance.
        match (frame.t.as_str(), frame.i) {
            ("answer", _) => {
                let response = match frame.error {
                    None => Ok(frame.value),
                    Some(error) if frame.retry => Err(Error::retryable(error)),
                    Some(error) => Err(Error::new(error)),
                };
                self.link.resolve_request(frame.q, response);
            }
            ("start", Some(number)) => self.start(number, frame),
            (_, Some(number)) => {
                if let Some(inbox) = self.instances.lock().get(&number) {
                    inbox.post(InstanceInput::Frame(frame));
                }
            }
            (_, None) => {}
        }

        Ok(())
    }

    fn start(&self, number: u64, frame: Box<IncomingFrame>) {
        let sender = InstanceSender::new(self.link.clone(), number, self.runner.log.clone());
        let Some(class) = self
            .runner
            .classes
            .iter()
            .find(|class| class.name == frame.class)
        else {
            // Event 0 stands for the start of the instance.
            return sender.fail(0, "the requested class is not registered on this host");
        };

        let inbox = InstanceInbox::new();
        let instances = self.instances.clone();
        instances.lock().insert(number, inbox.sender.clone());

        let running = (class.start)(frame, sender.clone(), inbox);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = sender.ended.cancelled() => {}
                () = running => {}
            }
            instances.lock().remove(&number);
        });
    }
}
