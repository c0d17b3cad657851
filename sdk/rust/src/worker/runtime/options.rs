//! The options of one handler, such as its number of slots, its version and its price.
//!
//! A handler serves one *capability*, which is a named kind of task.

use std::time::Duration;

use serde_json::Value;

/// The options of a handler, which you pass to
/// [`Worker::task_with`](crate::worker::Worker::task_with).
#[derive(Clone, Debug)]
#[must_use]
pub struct HandlerOptions {
    pub(crate) slots: usize,
    pub(crate) version: Option<u32>,
    pub(crate) continues: Vec<u32>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) sticky: Option<Duration>,
    pub(crate) input_schema: Value,
    pub(crate) is_raw: bool,
    /// Whether the handler receives messages, offers or votes, and not the tasks of a capability.
    pub(crate) is_trigger: bool,
    pub(crate) price: Option<String>,
    pub(crate) floor: Option<String>,
    pub(crate) metered: bool,
    pub(crate) deal_lifetime: Option<Duration>,
    pub(crate) handoffs: bool,
    pub(crate) disputes: bool,
    pub(crate) peers: bool,
}

impl HandlerOptions {
    /// Creates options for a handler that runs up to `slots` tasks at the same time.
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
            metered: false,
            deal_lifetime: None,
            handoffs: false,
            disputes: false,
            peers: false,
        }
    }

    /// The version of the handler.
    ///
    /// A task is pinned to this version when it records its first step. After that, a worker can
    /// continue the task only if it has the same version or lists that version in `continues`.
    pub fn version(self, version: u32) -> Self {
        Self {
            version: Some(version),
            ..self
        }
    }

    /// Lets this handler continue tasks that are pinned to the listed versions.
    pub fn continues(self, versions: &[u32]) -> Self {
        Self {
            continues: versions.to_vec(),
            ..self
        }
    }

    /// Sets the time limit for each attempt. An attempt that takes longer is dropped, fails with
    /// the code `TimedOut`, and counts as a failed try.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }

    /// Runs a resumed task or the next turn on the same worker as before.
    ///
    /// If that worker is connected, the task waits up to 30 seconds for it.
    /// [`Task::moved`](crate::worker::Task::moved) is true if the task runs on a different worker.
    pub fn sticky(self) -> Self {
        self.sticky_for(Duration::from_secs(30))
    }

    /// Like [`Self::sticky`], but with a custom wait of up to one hour. A wait of zero disables
    /// sticky routing.
    pub fn sticky_for(self, wait: Duration) -> Self {
        Self {
            sticky: Some(wait).filter(|wait| wait.as_millis() > 0),
            ..self
        }
    }

    /// Sets the JSON Schema of the input, such as `schemars::schema_for!(Order)`. Protocol
    /// endpoints and the console show this schema.
    pub fn input_schema(self, schema: impl Into<Value>) -> Self {
        Self {
            input_schema: schema.into(),
            ..self
        }
    }

    /// Sets the price of each task, such as `"4"`. A new task must have this amount in escrow or
    /// have a negotiated agreement. A task that was ordered earlier keeps its price.
    pub fn price(self, amount: &str) -> Self {
        Self {
            price: Some(amount.to_owned()),
            ..self
        }
    }

    /// Sets the lowest price to agree to. The worker negotiates automatically, starting from its
    /// price. This option requires a [signing key](crate::worker::Worker::signing_key).
    pub fn floor(self, amount: &str) -> Self {
        Self {
            floor: Some(amount.to_owned()),
            ..self
        }
    }

    /// Tells buyers that the handler has no price, and instead charges for what each task uses with
    /// [`Task::charge`](crate::worker::Task::charge).
    pub fn metered(self) -> Self {
        Self {
            metered: true,
            ..self
        }
    }

    /// Sets how long a buyer has to use a negotiated deal. By default, a deal at a fixed price lasts
    /// an hour, and any other a day.
    pub fn deal_lifetime(self, lifetime: Duration) -> Self {
        Self {
            deal_lifetime: Some(lifetime),
            ..self
        }
    }

    /// Lets a buyer dispute a result during the task's review period (`review_ms`). The price then
    /// stays in escrow until you refund it, the buyer withdraws, or the operator decides.
    pub fn disputes(self) -> Self {
        Self {
            disputes: true,
            ..self
        }
    }

    /// Automatically accepts handoffs for this capability, and runs them as ordinary tasks. A
    /// handoff is a message in which another agent offers this agent a task.
    pub fn handoffs(self) -> Self {
        Self {
            handoffs: true,
            ..self
        }
    }

    /// Makes the handler for `"direct"` also receive the direct messages of realtime peers that are
    /// not agents, such as browsers. Those messages get as many slots again.
    pub fn peers(self) -> Self {
        Self {
            peers: true,
            ..self
        }
    }

    /// Marks the handler as using a [`RawClaim`](crate::worker::RawClaim) instead of steps. Such a
    /// handler cannot continue a task that has step records.
    #[doc(hidden)]
    pub fn raw(self) -> Self {
        Self {
            is_raw: true,
            ..self
        }
    }
}
