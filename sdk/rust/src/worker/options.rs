//! How a worker serves one capability.

use std::time::Duration;

use serde_json::Value;

/// How a worker runs one handler, for [`Worker::task_with`](super::Worker::task_with).
#[derive(Clone, Debug)]
#[must_use]
pub struct HandlerOptions {
    pub(super) slots: usize,
    pub(super) version: Option<u32>,
    pub(super) continues: Vec<u32>,
    pub(super) timeout: Option<Duration>,
    pub(super) sticky: Option<Duration>,
    pub(super) input_schema: Value,
    pub(super) is_raw: bool,
    /// Whether it handles messages, offers or votes instead of a capability.
    pub(super) is_trigger: bool,
    pub(super) price: Option<String>,
    pub(super) floor: Option<String>,
    pub(super) handoffs: bool,
}

impl HandlerOptions {
    /// The handler runs up to so many tasks at once.
    pub fn slots(slots: usize) -> Self {
        Self {
            slots,
            version: None,
            continues: Vec::new(),
            timeout: None,
            sticky: None,
            input_schema: Value::Null,
            is_raw: false,
            is_trigger: false,
            price: None,
            floor: None,
            handoffs: false,
        }
    }

    /// A task takes this version with its first step, and from then on goes only to workers that have or continue it.
    pub fn version(self, version: u32) -> Self {
        Self { version: Some(version), ..self }
    }

    /// Other versions whose tasks this handler can continue.
    pub fn continues(self, versions: &[u32]) -> Self {
        Self { continues: versions.to_vec(), ..self }
    }

    /// For each attempt. One that takes longer is dropped, fails with the code `TimedOut`, and uses a try.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// A woken task, or a conversation's next turn, waits up to 30 s for the worker that ran it last, if that is connected.
    /// [`Task::moved`](super::Task::moved) tells the handler when it runs elsewhere.
    pub fn sticky(self) -> Self {
        self.sticky_for(Duration::from_secs(30))
    }

    /// Like [`Self::sticky`], with another wait of at most an hour. Zero turns it off.
    pub fn sticky_for(self, wait: Duration) -> Self {
        Self { sticky: Some(wait).filter(|wait| wait.as_millis() > 0), ..self }
    }

    /// The JSON Schema of the input, such as `schemars::schema_for!(Order)`, for the doors and the console to show.
    pub fn input_schema(self, schema: impl Into<Value>) -> Self {
        Self { input_schema: schema.into(), ..self }
    }

    /// The handler takes only tasks that have this amount in escrow, such as `"4"`, or that have an agreement.
    pub fn price(self, amount: &str) -> Self {
        Self { price: Some(amount.to_owned()), ..self }
    }

    /// The worker negotiates from its price down to this amount. It needs a [signing key](super::Worker::signing_key).
    pub fn floor(self, amount: &str) -> Self {
        Self { floor: Some(amount.to_owned()), ..self }
    }

    /// Handoffs for this capability are accepted at once, and run as its tasks.
    pub fn handoffs(self) -> Self {
        Self { handoffs: true, ..self }
    }

    /// The handler takes a [`RawClaim`](super::RawClaim), so it cannot continue a task that has step records.
    #[doc(hidden)]
    pub fn raw(self) -> Self {
        Self { is_raw: true, ..self }
    }
}
