//! What one start of an instance sends through. Once that start has ended, nothing passes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::connection::Connection;
use super::frame::{Incoming, Json, Outgoing};
use super::limits::{self, ERROR_BYTES_MAX};
use super::link::Link;
use super::message::Message;
use crate::Log;
use crate::error::{Error, Result};

/// What an instance's task is given.
pub enum Input {
    Frame(Box<Incoming>),
    /// Work beside any event; its error goes to `on_error`.
    Job(Option<Connection>, BoxFuture<'static, Result>),
}

pub type Inbox = UnboundedReceiver<Input>;

struct Activity {
    last: Instant,
    keep_alives: usize,
    /// Frames that wait for the pages of a running transaction.
    held: Option<Vec<Bytes>>,
}

pub struct Outlet {
    pub link: Arc<Link>,
    pub log: Log,
    pub ended: CancellationToken,
    pub stopping: CancellationToken,
    number: u64,
    inbox: UnboundedSender<Input>,
    activity: Mutex<Activity>,
}

impl Outlet {
    pub fn new(link: Arc<Link>, number: u64, log: Log) -> (Arc<Self>, Inbox) {
        #[allow(
            clippy::disallowed_methods,
            reason = "Muster bounds an instance's unfinished events"
        )]
        let (inbox, receiver) = mpsc::unbounded_channel();
        let ended = link.ended.child_token();
        let stopping = ended.child_token();
        let activity = Mutex::new(Activity {
            last: Instant::now(),
            keep_alives: 0,
            held: None,
        });

        (
            Arc::new(Self {
                link,
                log,
                ended,
                stopping,
                number,
                inbox,
                activity,
            }),
            receiver,
        )
    }

    pub fn post(&self, input: Input) {
        let _ = self.inbox.send(input);
    }

    pub fn encode(&self, frame: Outgoing) -> Result<Bytes> {
        self.link.encode(frame.with("i", self.number))
    }

    /// Sends what user code may produce any amount of.
    pub fn send(&self, frame: Outgoing) -> Result {
        self.link.check_room()?;
        self.send_control(frame)
    }

    /// Sends what the protocol cannot do without, however long the backlog is.
    pub fn send_control(&self, frame: Outgoing) -> Result {
        let frame = self.encode(frame)?;
        let mut activity = self.activity.lock();
        self.check_running()?;
        activity.last = Instant::now();
        match &mut activity.held {
            Some(held) => held.push(frame),
            None => self.link.push([frame]),
        }
        Ok(())
    }

    /// Sends a small frame that is of no use after the end, so that no failure matters.
    pub fn notify(&self, frame: Outgoing) {
        let _ = self.send_control(frame);
    }

    pub fn send_message(&self, frame: Outgoing, message: &Message) -> Result {
        limits::check(
            "the message",
            message.as_bytes().len(),
            self.link.sizes().message_bytes_max,
        )?;
        self.send(match message {
            Message::Text(text) => frame.with("text", text),
            Message::Binary(data) => frame.bytes(data),
        })
    }

    pub fn fail(&self, event: u64, error: &str) {
        self.notify(
            Outgoing::done(event).with("error", limits::cut_middle(error, ERROR_BYTES_MAX)),
        );
    }

    pub async fn ask(self: &Arc<Self>, question: Outgoing) -> Result<Json> {
        let _awake = KeepAlive::new(self.clone());
        let answer = self.link.ask(question, |frame| self.send_control(frame));
        self.ended
            .run_until_cancelled(answer)
            .await
            .ok_or_else(stopped)?
    }

    /// Sends the last frame of this start.
    pub fn end(&self, last: Outgoing) {
        let _no_other_sender = self.activity.lock();
        if !self.ended.is_cancelled() {
            self.link.push(self.encode(last));
            self.ended.cancel();
        }
    }

    pub fn check_running(&self) -> Result {
        if self.ended.is_cancelled() {
            Err(stopped())
        } else {
            Ok(())
        }
    }

    /// Since when nothing was sent and nothing kept the instance alive.
    pub fn quiet_since(&self) -> Option<Instant> {
        let activity = self.activity.lock();
        (activity.keep_alives == 0).then_some(activity.last)
    }

    /// Holds frames back until [`Outlet::release`].
    #[cfg(feature = "sql")]
    pub fn hold(&self) {
        self.activity.lock().held = Some(Vec::new());
    }

    /// Sends `first`, then what was held back.
    #[cfg(feature = "sql")]
    pub fn release(&self, first: Vec<Bytes>) -> Result {
        let mut activity = self.activity.lock();
        let held = activity.held.take().unwrap_or_default();
        self.check_running()?;
        activity.last = Instant::now();
        self.link.push(first.into_iter().chain(held));
        Ok(())
    }
}

pub fn stopped() -> Error {
    Error::new(
        "the instance no longer runs in this host, because the instance was stopped or has moved to \
         another host",
    )
}

/// A guard that keeps an instance in memory until the guard is dropped. It does not delay the
/// shutdown of the host.
#[must_use = "the instance may sleep as soon as this is dropped"]
pub struct KeepAlive(Arc<Outlet>);

impl KeepAlive {
    pub(crate) fn new(outlet: Arc<Outlet>) -> Self {
        outlet.activity.lock().keep_alives += 1;
        Self(outlet)
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.keep_alives -= 1;
        activity.last = Instant::now();
    }
}
