//! Calls: their arguments, and answers that go out in parts.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::frame::{Json, Outgoing};
use super::limits::BODY_AHEAD_BYTES;
use super::outlet::Outlet;
use crate::error::{Error, Result};

/// The arguments of a call: a JSON list.
#[derive(Clone, Debug)]
pub struct Args(pub(crate) Json);

impl Args {
    /// Deserializes the arguments into a tuple, such as `(String,)`, or into a `Vec`.
    ///
    /// # Errors
    ///
    /// Fails if the number or the types of the arguments do not match.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T> {
        self.0
            .read()
            .map_err(|error| Error::new(format_args!("Invalid arguments: {error}")))
    }
}

/// Sends chunks to the caller of a method. The stream ends when the method returns.
pub struct Stream(pub(crate) Arc<Flow>);

impl Stream {
    /// Sends a chunk without waiting. If you send megabytes of data, await
    /// [`Context::ready`](crate::Context::ready) between chunks.
    ///
    /// # Errors
    ///
    /// Fails if the call was cancelled or the host's send buffer is full. Also fails if the chunk is too large or
    /// cannot be serialized.
    pub fn send(&self, chunk: impl Serialize) -> Result {
        self.0
            .send(Outgoing::part(self.0.event).with("value", chunk))
    }
}

/// The way back to whoever waits for a call, a request or a task.
pub struct Flow {
    pub outlet: Arc<Outlet>,
    pub event: u64,
    pub cancelled: CancellationToken,
    taken: watch::Sender<u64>,
}

impl Flow {
    pub fn new(outlet: &Arc<Outlet>, event: u64) -> Arc<Self> {
        Arc::new(Self {
            outlet: outlet.clone(),
            event,
            cancelled: outlet.ended.child_token(),
            taken: watch::Sender::new(0),
        })
    }

    pub fn send(&self, part: Outgoing) -> Result {
        if self.cancelled.is_cancelled() {
            return Err(Error::new("Cancelled"));
        }
        self.outlet.send(part)
    }

    pub fn add_taken(&self, bytes: u64) {
        self.taken.send_modify(|taken| *taken += bytes);
    }

    /// Waits until the reader is close enough behind `sent` bytes, and the link has room.
    pub async fn wait_for_reader(&self, sent: u64) {
        let _ = self
            .taken
            .subscribe()
            .wait_for(|taken| sent < taken + BODY_AHEAD_BYTES)
            .await;
        self.outlet.link.wait_for_room().await;
    }
}
