//! A client's subscription to the alerts of one analytics topic. The client first receives the
//! alerts that are already active on any node, and then every change.
//!
//! The subscription starts to listen before it reads the active alerts, and holds the changes back
//! until the active alerts have been sent. The end of an alert therefore never arrives before the
//! alert itself.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::json::Json;
use muster_protocol::wire::topic::{AnalyticsScope, event};
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;

use crate::context::Context;
use crate::egress::{SubscriberHandle, WriteClass, WriteOutcome};
use crate::ports::store::StoreResult;
use crate::pubsub::{Subscription, TopicListener};

/// The maximum number of changes that are held back for one client.
const HELD_CHANGES_MAX: usize = 10_000;

/// Collects the active alerts of all nodes.
pub trait ClusterAlerts: Send + Sync {
    /// Returns the payload of the `alert` event for each active alert of a topic.
    fn active_alerts(&self, scope: AnalyticsScope) -> BoxFuture<'_, StoreResult<Vec<Json>>>;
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

/// Subscribes a client to the alerts of its topic, and sends it the active alerts.
pub(super) async fn subscribe(
    context: &Context,
    cluster_alerts: &dyn ClusterAlerts,
    scope: AnalyticsScope,
    subscriber: &Arc<SubscriberHandle>,
) -> Result<Subscription, Refusal> {
    let listener = Arc::new(AlertListener {
        subscriber: subscriber.clone(),
        held_changes: Mutex::new(Some(Vec::new())),
    });
    let subscription = context
        .pubsub
        .listen(
            subscriber.topic().clone(),
            subscriber.id(),
            listener.clone(),
        )
        .await;

    let active_alerts = cluster_alerts.active_alerts(scope).await?;
    let stall_timeout = Duration::from_millis(context.limits.reader_stall_timeout_ms);
    for alert in &active_alerts {
        subscriber
            .push_when_ready(event::ALERT, alert, stall_timeout)
            .await?;
    }

    listener.release_changes(&active_alerts);
    Ok(subscription)
}
