//! Counts each realtime app's connections and its messages per calendar month, and enforces the
//! app's limits on both. Each app's counters are kept in a *meter*, which also caches the app
//! settings that every message needs.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use muster_protocol::base::ids::{AppId, CredentialId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::app::RealtimeApp;
use muster_protocol::realtime::namespace::{
    self, HistoryRetention, Namespace, SubscribeOptions, split_options,
};
use muster_protocol::realtime::problem::Problem;
use muster_store::StoreResult;
use muster_store::types::AppUsage;
use parking_lot::{Mutex, RwLock};

use super::node_requests::{NodeRequest, NodeRequester};
use super::open_questions::OpenQuestionTracker;
use crate::connections::{ConnectionRegistry, SocketReservation};
use crate::context::Context;
use crate::context::quotas::Quotas;

/// The optional features of a channel. They are enabled by the channel's namespace, which is a set
/// of settings for all channels with one name prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelFeatures {
    pub history: Option<HistoryRetention>,
    /// Whether subscribers may form groups.
    pub groups: bool,
}

#[derive(Default)]
struct CachedNamespaces {
    /// The revision of the app from which the namespaces were copied.
    revision: u64,
    list: Vec<Namespace>,
}

/// An app's usage counters and cached settings.
#[derive(Default)]
pub struct AppMeter {
    owner: OnceLock<UserId>,
    /// Messages not yet recorded in the store.
    unstored_messages: AtomicU64,
    /// Messages that were accepted, but may still fail.
    reserved_messages: AtomicU64,
    /// This month's messages on all nodes, as last read from the store.
    stored_messages: AtomicU64,
    messages_max: AtomicU64,
    /// Peak connection count recorded in the store.
    peak_connections: AtomicU64,
    /// The month that `stored_messages` and `peak_connections` refer to, given as its start in Unix
    /// milliseconds.
    month: AtomicI64,
    namespaces: RwLock<CachedNamespaces>,
    /// Whether the app may have open interventions.
    pub(super) questions: OpenQuestionTracker,
    is_bound: AtomicBool,
}

/// A message that counts against the monthly quota while its outcome is unknown. `charge` counts
/// the message permanently. Dropping the reservation without charging it frees the quota again.
pub(super) struct MessageReservation(Arc<AppMeter>);

impl MessageReservation {
    pub fn charge(self) {
        self.0.count_message();
    }
}

impl Drop for MessageReservation {
    fn drop(&mut self) {
        self.0.reserved_messages.fetch_sub(1, Ordering::Relaxed);
    }
}

impl AppMeter {
    pub fn count_message(&self) {
        self.unstored_messages.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns whether the app is bound to agents, which lets agents connect to it as peers.
    pub fn is_bound(&self) -> bool {
        self.is_bound.load(Ordering::Acquire)
    }

    pub fn features(&self, channel: &str) -> ChannelFeatures {
        let namespaces = self.namespaces.read();
        let found = namespace::find_for_channel(&namespaces.list, channel);
        found.map_or_else(ChannelFeatures::default, |found| ChannelFeatures {
            history: found.history,
            groups: found.groups,
        })
    }

    /// Splits a name such as `jobs?group=a` into the channel and its subscription options.
    ///
    /// Invalid options are an error only if the channel has history or groups enabled. Other
    /// channels have no use for options, so the whole text, including the `?`, is then treated as
    /// the channel's name.
    pub fn parse_channel_name<'a>(
        &self,
        name: &'a str,
    ) -> Result<(&'a str, SubscribeOptions), Problem> {
        match split_options(name) {
            Some((channel, options))
                if options.is_ok() || self.features(channel) != ChannelFeatures::default() =>
            {
                Ok((channel, options?))
            }
            _ => Ok((name, SubscribeOptions::default())),
        }
    }

    /// Resets the monthly counters when the month changes.
    fn set_month(&self, month: Timestamp) {
        if self.month.swap(month.unix_ms(), Ordering::Relaxed) != month.unix_ms() {
            self.stored_messages.store(0, Ordering::Relaxed);
            self.peak_connections.store(0, Ordering::Relaxed);
        }
    }

    /// Fails if the app has used up its monthly message quota.
    pub fn check_message_quota(&self) -> Result<(), Problem> {
        let sent = [
            &self.unstored_messages,
            &self.reserved_messages,
            &self.stored_messages,
        ]
        .iter()
        .map(|count| count.load(Ordering::Relaxed))
        .sum::<u64>();
        let is_over = sent >= self.messages_max.load(Ordering::Relaxed);
        if is_over {
            Err(Problem::OverMessageQuota)
        } else {
            Ok(())
        }
    }

    /// Counts bytes that are about to be stored against the quota of the app's owner.
    pub(super) fn charge_storage(&self, quotas: &Arc<Quotas>, bytes: usize) -> Result<(), Problem> {
        quotas
            .admit_without_waiting(self.owner.get().copied(), bytes)
            .or(Err(Problem::QuotaExceeded))
    }

    /// Reserves quota for a message that may still fail. Check the quota before calling this.
    pub(super) fn reserve(self: &Arc<Self>) -> MessageReservation {
        self.reserved_messages.fetch_add(1, Ordering::Relaxed);
        MessageReservation(self.clone())
    }
}

/// The meters of all apps active on this node.
pub struct AppMeters {
    context: Arc<Context>,
    connections: Arc<ConnectionRegistry>,
    nodes: Arc<NodeRequester>,
    by_app: Mutex<HashMap<AppId, Arc<AppMeter>>>,
    /// Allows only one flush at a time, so that the flush at shutdown waits for a periodic flush
    /// that has taken counts but not yet stored them.
    flushing: tokio::sync::Mutex<()>,
}

/// Returns the id under which the connection registry counts an app's connections.
fn connection_counter_id(app: AppId) -> CredentialId {
    CredentialId::from_bytes(*app.as_bytes())
}

impl AppMeters {
    pub(super) fn new(
        context: Arc<Context>,
        connections: Arc<ConnectionRegistry>,
        nodes: Arc<NodeRequester>,
    ) -> Self {
        Self {
            context,
            connections,
            nodes,
            by_app: Mutex::default(),
            flushing: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn for_app(&self, app: AppId) -> Arc<AppMeter> {
        let unlimited = || {
            Arc::new(AppMeter {
                messages_max: u64::MAX.into(),
                ..AppMeter::default()
            })
        };
        self.by_app
            .lock()
            .entry(app)
            .or_insert_with(unlimited)
            .clone()
    }

    /// Makes the next new connection of each app check the store for open interventions (questions
    /// that wait for a person's answer).
    pub(super) fn recheck_open_questions(&self) {
        for meter in self.by_app.lock().values() {
            meter.questions.record_possible_question();
        }
    }

    /// Reserves a permit for one connection, or returns `None` if the app is at its limit.
    #[must_use]
    pub fn reserve_connection(
        &self,
        app: &RealtimeApp,
        default_max: usize,
    ) -> Option<SocketReservation> {
        self.configure(app);
        let connections_max = app
            .limits
            .connections_max
            .map_or(default_max, |max| max as usize);
        self.connections
            .reserve_socket_exactly(connection_counter_id(app.id), connections_max)
    }

    /// Applies an app's quota and namespaces on this node, and returns the app's meter.
    pub fn configure(&self, app: &RealtimeApp) -> Arc<AppMeter> {
        let messages_max = app.limits.messages_per_month_max.unwrap_or(u64::MAX);
        let meter = self.for_app(app.id);
        meter.owner.get_or_init(|| app.owner);
        meter.messages_max.store(messages_max, Ordering::Relaxed);

        let is_outdated = |cached: &CachedNamespaces| cached.revision < app.revision;
        if is_outdated(&meter.namespaces.read()) {
            let mut cached = meter.namespaces.write();
            if is_outdated(&cached) {
                *cached = CachedNamespaces {
                    revision: app.revision,
                    list: app.namespaces.clone(),
                };
                meter.is_bound.store(app.is_bound, Ordering::Release);
            }
        }

        meter
    }

    pub(super) fn local_connection_count(&self, app: AppId) -> usize {
        self.connections.count(connection_counter_id(app)).sockets
    }

    /// Returns an app's usage and its current connection count on all nodes.
    pub async fn usage(&self, app: AppId) -> StoreResult<(AppUsage, usize)> {
        let connections = self.local_connection_count(app)
            + self.nodes.request(NodeRequest::CountConnections(app)).await;
        Ok((self.write_usage(app, connections).await?, connections))
    }

    /// Writes the usage of all apps to the store. Call it every second and at shutdown.
    ///
    /// # Errors
    /// Fails if the store is unavailable. The next call writes the remaining usage.
    pub async fn flush(&self) -> StoreResult<()> {
        let _flush_lock = self.flushing.lock().await;
        let apps: Vec<AppId> = {
            let mut meters = self.by_app.lock();
            // Unused meters are evicted. They are created again when they are needed.
            meters.retain(|app, meter| {
                Arc::strong_count(meter) > 1
                    || meter.unstored_messages.load(Ordering::Relaxed) > 0
                    || self.local_connection_count(*app) > 0
            });
            meters.keys().copied().collect()
        };

        let month = self.context.environment.now().month_bounds().0;
        for app in apps {
            let meter = self.for_app(app);
            let connections = self
                .connections
                .cluster_socket_count(connection_counter_id(app));
            meter.set_month(month);
            let is_new_peak = connections as u64 > meter.peak_connections.load(Ordering::Relaxed);
            if is_new_peak || meter.unstored_messages.load(Ordering::Relaxed) > 0 {
                self.write_usage(app, connections).await?;
            }
        }

        Ok(())
    }

    pub(super) async fn write_usage(
        &self,
        app: AppId,
        connections: usize,
    ) -> StoreResult<AppUsage> {
        let meter = self.for_app(app);
        let sent = meter.unstored_messages.swap(0, Ordering::Relaxed);
        let month = self.context.environment.now().month_bounds().0;
        meter.set_month(month);

        match self
            .context
            .store
            .count_app_usage(app, month, sent, connections as u64)
            .await
        {
            Ok(usage) => {
                meter
                    .stored_messages
                    .store(usage.messages, Ordering::Relaxed);
                meter
                    .peak_connections
                    .store(usage.peak_connections, Ordering::Relaxed);
                Ok(usage)
            }
            Err(error) => {
                meter.unstored_messages.fetch_add(sent, Ordering::Relaxed);
                Err(error)
            }
        }
    }
}
