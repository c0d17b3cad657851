//! A client's subscription to the alerts of one analytics topic. The client first receives the
//! alerts that are already active on any node, and then every change.
//!
//! The subscription starts to listen before it reads the active alerts, and holds the changes back
//! until the active alerts have been sent. The end of an alert therefore never arrives before the
//! alert itself.
//!
//! If a node does not report its active alerts in time, the subscription is *incomplete*. The client
//! is told so, and still receives every change. A repeated request asks the nodes again.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::json::Json;
use muster_protocol::wire::topic::{AnalyticsScope, event};
use muster_protocol::wire::websocket::CloseCode;
use muster_store::StoreResult;
use parking_lot::Mutex;

use crate::context::Context;
use crate::egress::{SubscriberHandle, WriteClass, WriteOutcome};
use crate::pubsub::{Subscription, TopicListener};

/// The maximum number of changes that are held back for one client.
const HELD_CHANGES_MAX: usize = 10_000;

/// The active alerts of one topic.
pub struct ActiveAlerts {
    /// The payload of the `alert` event for each alert.
    pub payloads: Vec<Json>,
    /// Whether every node has reported its alerts.
    pub is_complete: bool,
}

/// Collects the active alerts of all nodes.
pub trait ClusterAlerts: Send + Sync {
    fn active_alerts(&self, scope: AnalyticsScope) -> BoxFuture<'_, StoreResult<ActiveAlerts>>;
}

struct AlertListener {
    subscriber: Arc<SubscriberHandle>,
    /// The changes that wait for the active alerts, or `None` once those alerts have been sent.
    held_changes: Mutex<Option<Vec<Json>>>,
}

impl AlertListener {
    fn send(&self, alert: &Json) {
        let outcome = self
            .subscriber
            .push(WriteClass::Broadcast, event::ALERT, alert);
        if outcome == WriteOutcome::Full {
            self.close_as_too_slow();
        }
    }

    fn close_as_too_slow(&self) {
        self.subscriber
            .sink()
            .close(CloseCode::Overloaded, "the client is reading too slowly");
    }

    fn hold_changes(&self) {
        self.held_changes.lock().get_or_insert_default();
    }

    /// Sends the changes that were held back, except those that were among the active alerts.
    fn release_changes(&self, sent_alerts: &[Json]) {
        let sent: HashSet<&str> = sent_alerts.iter().map(Json::as_str).collect();
        // The lock is held during the writes, so that a later change cannot overtake them.
        let mut held_changes = self.held_changes.lock();
        for alert in held_changes.take().unwrap_or_default() {
            if !sent.contains(alert.as_str()) {
                self.send(&alert);
            }
        }
    }
}

impl TopicListener for AlertListener {
    fn on_event(&self, event_name: &str, payload: &Json) {
        if event_name != event::ALERT {
            return;
        }
        match self.held_changes.lock().as_mut() {
            Some(held) if held.len() < HELD_CHANGES_MAX => held.push(payload.clone()),
            Some(_) => self.close_as_too_slow(),
            None => self.send(payload),
        }
    }
}

pub(crate) struct AlertSubscription {
    listener: Arc<AlertListener>,
    _changes: Subscription,
    is_complete: bool,
}

impl AlertSubscription {
    /// Subscribes a client to the changes of its topic's alerts. The changes are held back until
    /// [`Self::send_active_alerts`] has run.
    pub(super) async fn listen(context: &Context, subscriber: &Arc<SubscriberHandle>) -> Self {
        let listener = Arc::new(AlertListener {
            subscriber: subscriber.clone(),
            held_changes: Mutex::new(Some(Vec::new())),
        });
        let changes = context
            .pubsub
            .listen(
                subscriber.topic().clone(),
                subscriber.id(),
                listener.clone(),
            )
            .await;

        Self {
            listener,
            _changes: changes,
            is_complete: false,
        }
    }

    /// Returns whether the client has been sent the active alerts of every node.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Sends the active alerts, and then the changes since. A failure ends the subscription.
    pub(super) async fn send_active_alerts(
        mut self,
        context: &Context,
        cluster_alerts: &dyn ClusterAlerts,
        scope: AnalyticsScope,
    ) -> Result<Self, Refusal> {
        self.listener.hold_changes();

        let active_alerts = cluster_alerts.active_alerts(scope).await?;
        let stall_timeout = Duration::from_millis(context.limits.reader_stall_timeout_ms);
        for alert in &active_alerts.payloads {
            self.listener
                .subscriber
                .push_when_ready(event::ALERT, alert, stall_timeout)
                .await?;
        }

        self.listener.release_changes(&active_alerts.payloads);
        self.is_complete = active_alerts.is_complete;
        Ok(self)
    }
}
