//! Sends frames to Muster for one running instance of a hosted agent. It also tracks whether the
//! instance is idle, so that an idle instance can be unloaded.
//!
//! After the instance has stopped, every send fails.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::frame::{LazyJson, OutgoingFrame};
use super::limits::cut_middle;
use super::link::Link;
use super::message::Message;
use crate::Log;
use crate::error::{ERROR_BYTES_MAX, Error, Result};
use crate::limits::check_size;

struct Activity {
    last: Instant,
    keep_alives: usize,
    /// The frames that are held back while an SQL transaction runs. The transaction's changes are
    /// sent to Muster before these frames, so that clients never see a change that is not yet
    /// stored.
    buffered: Option<Vec<Bytes>>,
}

pub struct InstanceSender {
    pub link: Arc<Link>,
    pub log: Log,
    pub ended: CancellationToken,
    pub stopping: CancellationToken,
    number: u64,
    activity: Mutex<Activity>,
}

impl InstanceSender {
    pub fn new(link: Arc<Link>, number: u64, log: Log) -> Arc<Self> {
        let ended = link.ended.child_token();
        let stopping = ended.child_token();
        let activity = Mutex::new(Activity {
            last: Instant::now(),
            keep_alives: 0,
            buffered: None,
        });

        Arc::new(Self {
            link,
            log,
            ended,
            stopping,
            number,
            activity,
        })
    }

    pub fn encode(&self, frame: OutgoingFrame) -> Result<Bytes> {
        self.link.encode(frame.with("i", self.number))
    }

    /// Sends a frame that user code produced. Fails if the send buffer is full.
    pub fn send(&self, frame: OutgoingFrame) -> Result {
        self.link.check_capacity()?;
        self.send_control(frame)
    }

    /// Sends a frame that the protocol requires, even if the send buffer is full.
    pub fn send_control(&self, frame: OutgoingFrame) -> Result {
        let frame = self.encode(frame)?;
        let mut activity = self.activity.lock();
        self.check_running()?;
        activity.last = Instant::now();
        match &mut activity.buffered {
            Some(buffered) => buffered.push(frame),
            None => self.link.push([frame]),
        }
        Ok(())
    }

    /// Sends a small frame, and ignores the result. Sending fails only if the instance has stopped,
    /// and the frame is then no longer needed.
    pub fn notify(&self, frame: OutgoingFrame) {
        let _ = self.send_control(frame);
    }

    pub fn send_message(&self, frame: OutgoingFrame, message: &Message) -> Result {
        check_size(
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
        self.notify(OutgoingFrame::done(event).with("error", cut_middle(error, ERROR_BYTES_MAX)));
    }

    pub async fn ask(self: &Arc<Self>, request: OutgoingFrame) -> Result<LazyJson> {
        let _awake = KeepAlive::new(self.clone());
        let response = self.link.ask(request, |frame| self.send_control(frame));
        self.ended
            .run_until_cancelled(response)
            .await
            .ok_or_else(stopped)?
    }

    /// Sends the instance's last frame, and marks the instance as stopped.
    pub fn end(&self, last: OutgoingFrame) {
        // The lock prevents any other frame from being sent after this one.
        let _guard = self.activity.lock();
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

    /// Returns the time of the last activity, or `None` while a [`KeepAlive`] exists.
    pub fn quiet_since(&self) -> Option<Instant> {
        let activity = self.activity.lock();
        (activity.keep_alives == 0).then_some(activity.last)
    }

    /// Buffers all frames until [`InstanceSender::flush_buffered`] is called.
    #[cfg(feature = "sql")]
    pub fn start_buffering(&self) {
        self.activity.lock().buffered = Some(Vec::new());
    }

    /// Sends `first`, followed by the buffered frames.
    #[cfg(feature = "sql")]
    pub fn flush_buffered(&self, first: Vec<Bytes>) -> Result {
        let mut activity = self.activity.lock();
        let buffered = activity.buffered.take().unwrap_or_default();
        self.check_running()?;
        activity.last = Instant::now();
        self.link.push(first.into_iter().chain(buffered));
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
pub struct KeepAlive(Arc<InstanceSender>);

impl KeepAlive {
    pub(crate) fn new(sender: Arc<InstanceSender>) -> Self {
        sender.activity.lock().keep_alives += 1;
        Self(sender)
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.keep_alives -= 1;
        activity.last = Instant::now();
    }
}
