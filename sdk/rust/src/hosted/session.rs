//! Keeps a session with Muster: connects, resumes after a cut, and hands frames to their instances.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::class::Class;
use super::frame::{Incoming, Outgoing};
use super::limits::Sizes;
use super::link::Link;
use super::outlet::{Input, Outlet};
use super::remote::Agents;
use crate::Log;
use crate::error::{Error, Result};
use crate::http_client::HttpClient;
use crate::socket::{self, Ended, Reader, Received, Writer};

/// Shorter than Muster's 2 s, so that instances have ended here before they start elsewhere.
const RESUME_WITHIN: Duration = Duration::from_millis(1_500);
/// Shorter than Muster's 8 s, for the same reason.
const SILENCE_MAX: Duration = Duration::from_secs(6);
const ACK_EVERY: Duration = Duration::from_secs(2);
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// What outlasts sessions.
pub struct Runner {
    pub http: HttpClient,
    pub classes: Vec<Class>,
    pub slots: usize,
    pub log: Log,
    pub agents: Agents,
    pub drain: CancellationToken,
    pub ready: watch::Sender<bool>,
}

struct Socket {
    reader: Reader,
    writer: Writer,
    welcome: Box<Incoming>,
}

impl Runner {
    /// Runs one session after the other, until the host has drained or is refused.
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

            // Also after a failed attempt, so that questions fail and do not pile up while Muster
            // is away.
            self.agents.renew_link();
            let error = match ended {
                Err(Ended::Refused(error)) => return Err(error),
                _ if self.drain.is_cancelled() => return Ok(()),
                Ok(socket) => {
                    opened = Some(socket);
                    Error::new(
                        "the host reconnected, but the server had already ended the host's previous \
                         session",
                    )
                }
                Err(Ended::Lost(error) | Ended::Cut(error)) => error,
                Err(Ended::Closed(code, reason)) => Error::new(format_args!(
                    "the WebSocket was closed with {code} {reason}"
                )),
            };

            // An outage is one line, not one for each attempt.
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

    /// If Muster answers an attempt to resume with a new session, this gives that session's socket.
    async fn session(&self, socket: Socket) -> Result<Socket, Ended> {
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
    ) -> Result<Socket, Ended> {
        let hello = Outgoing::new("hello")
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
                    Received::Ping(payload) => writer.pong(&payload),
                    Received::Text(text) => {
                        let welcome = Incoming::read(&text)?;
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
            Ok(Err(Ended::Closed(code @ (1002 | 4403), reason))) => Err(refused(code, &reason)),
            Ok(other) => other,
            Err(_) => Err(Ended::Lost(Error::new(
                "the server did not respond in time",
            ))),
        }
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.agents.link().ended.cancel();
    }
}

fn refused(code: u16, reason: &str) -> Ended {
    Ended::Refused(Error::new(format_args!(
        "Muster rejected this host ({code}): {reason}"
    )))
}

/// Half of the pause to all of it, so that the hosts of a restarted node do not come back at once.
fn jitter(pause: Duration) -> Duration {
    pause * (256 + u32::from(RandomState::new().hash_one(()).to_le_bytes()[0])) / 512
}

struct Session<'a> {
    runner: &'a Runner,
    id: String,
    link: Arc<Link>,
    instances: Arc<Mutex<HashMap<u64, Arc<Outlet>>>>,
}

impl Session<'_> {
    async fn run(&self, mut socket: Socket) -> Result<Socket, Ended> {
        loop {
            self.link
                .rewind(socket.welcome.got, Sizes::of(&socket.welcome))
                .map_err(Ended::Lost)?;
            let (pings, pongs) = mpsc::channel(4);
            let Err(ended) = tokio::select! {
                ended = self.read(socket.reader, pings) => ended,
                never = self.write(socket.writer, pongs) => Ok(never),
            };
            match ended {
                Ended::Closed(4403, reason) => return Err(refused(4403, &reason)),
                Ended::Closed(1000, _) if self.runner.drain.is_cancelled() => return Err(ended),
                Ended::Closed(1002, _) | Ended::Lost(_) | Ended::Refused(_) => return Err(ended),
                Ended::Closed(..) | Ended::Cut(_) => socket = self.resume().await?,
            }

            if !socket.welcome.resumed {
                return Ok(socket);
            }
        }
    }

    async fn resume(&self) -> Result<Socket, Ended> {
        let deadline = Instant::now() + RESUME_WITHIN;
        loop {
            match self.runner.connect(Some(self), deadline).await {
                Err(Ended::Cut(_) | Ended::Closed(..)) if Instant::now() + PAUSE_MIN < deadline => {
                    sleep(PAUSE_MIN).await
                }
                other => return other,
            }
        }
    }

    async fn write(&self, mut writer: Writer, mut pongs: mpsc::Receiver<Vec<u8>>) -> Infallible {
        let mut acks = interval(ACK_EVERY);
        acks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let batch = self.link.next_batch();
            batch.iter().for_each(|frame| writer.text(frame));
            if writer.flush().await.is_err() {
                // The reader notices too, and may first find a close frame that says why.
                return pending().await;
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
        mut reader: Reader,
        pings: mpsc::Sender<Vec<u8>>,
    ) -> Result<Infallible, Ended> {
        loop {
            let since = Instant::now();
            // A process that was frozen finds frames waiting, of instances that run elsewhere by
            // now.
            let received = timeout(SILENCE_MAX, reader.next())
                .await
                .ok()
                .filter(|_| since.elapsed() < SILENCE_MAX);
            match received
                .ok_or_else(|| Ended::Lost(Error::new("the server stopped responding")))??
            {
                Received::Ping(payload) => drop(pings.try_send(payload)),
                Received::Text(text) => self.dispatch(&text).map_err(Ended::Lost)?,
            }
        }
    }

    fn dispatch(&self, text: &[u8]) -> Result {
        let frame = Incoming::read(text)?;
        if frame.t == "ack" {
            return self.link.acknowledge(frame.got);
        }

        self.link.count_received(text.len());
        match (frame.t.as_str(), frame.i) {
            ("answer", _) => {
                let answer = match frame.error {
                    None => Ok(frame.value),
                    Some(error) if frame.retry => Err(Error::retryable(error)),
                    Some(error) => Err(Error::new(error)),
                };
                self.link.answer(frame.q, answer);
            }
            ("start", Some(number)) => self.start(number, frame),
            (_, Some(number)) => {
                if let Some(outlet) = self.instances.lock().get(&number) {
                    outlet.post(Input::Frame(frame));
                }
            }
            (_, None) => {}
        }

        Ok(())
    }

    fn start(&self, number: u64, frame: Box<Incoming>) {
        let (outlet, inbox) = Outlet::new(self.link.clone(), number, self.runner.log.clone());
        let Some(class) = self
            .runner
            .classes
            .iter()
            .find(|class| class.name == frame.class)
        else {
            return outlet.fail(0, "the requested class is not registered on this host");
        };

        let instances = self.instances.clone();
        instances.lock().insert(number, outlet.clone());
        let life = (class.start)(frame, outlet.clone(), inbox);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = outlet.ended.cancelled() => {}
                () = life => {}
            }
            instances.lock().remove(&number);
        });
    }
}
