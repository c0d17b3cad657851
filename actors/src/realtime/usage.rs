//! Meters each app's connections and its messages per calendar month.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use muster_protocol::base::ids::{AppId, CredentialId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::app::App;
use muster_protocol::realtime::bridge::agent_of;
use muster_protocol::realtime::namespace::{self, Namespace, Retention, SubscribeOptions, split_options};
use muster_protocol::realtime::problem::Problem;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::{Mutex, RwLock};

use super::Realtime;
use super::interventions::Questions;
use super::node_requests::NodeRequest;
use super::peer::Peer;
use crate::connections::Place;
use crate::ports::store::{AppUsage, StoreResult};

/// Optional features enabled by a channel's namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    pub history: Option<Retention>,
    /// Whether subscribers may form groups.
    pub groups: bool,
}

/// An app's revision and its namespaces at that revision.
#[derive(Default)]
struct Namespaces(u64, Vec<Namespace>);

/// An app's usage counters and cached settings.
pub(super) struct Meter {
    /// Messages not yet recorded in the store.
    unwritten: AtomicU64,
    /// Messages that were accepted, but may still fail.
    reserved: AtomicU64,
    /// This month's messages on all nodes, as last read from the store.
    written: AtomicU64,
    messages_max: AtomicU64,
    /// Peak connection count recorded in the store.
    connections_most: AtomicU64,
    /// Start of the month (Unix ms) that `written` and `connections_most` refer to.
    month: AtomicI64,
    namespaces: RwLock<Namespaces>,
    /// Whether the app may have open interventions.
    pub questions: Questions,
    is_bound: AtomicBool,
    /// The connections on this node that have subscribed to a pattern.
    pub pattern_peers: Mutex<HashMap<u64, Weak<Peer>>>,
}

/// A message's part of the monthly quota. Dropping it gives it back.
pub(super) struct Reservation(Arc<Meter>);

impl Reservation {
    pub fn charge(self) {
        self.0.count();
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.reserved.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Default for Meter {
    fn default() -> Self {
        let [unwritten, reserved, written, connections_most] = [const { AtomicU64::new(0) }; 4];
        let messages_max = AtomicU64::new(u64::MAX);
        let (month, namespaces) = (AtomicI64::new(0), RwLock::default());
        let questions = Questions::default();
        let is_bound = AtomicBool::new(false);
        let pattern_peers = Mutex::default();
        Self {
            unwritten,
            reserved,
            pattern_peers,
            written,
            messages_max,
            connections_most,
            month,
            namespaces,
            questions,
            is_bound,
        }
    }
}

impl Meter {
    pub fn count(&self) {
        self.unwritten.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether the app is bound to agents.
    pub fn is_bound(&self) -> bool {
        self.is_bound.load(Ordering::Acquire)
    }

    pub fn features(&self, channel: &str) -> Features {
        let namespaces = self.namespaces.read();
        let found = namespace::of(&namespaces.1, channel);
        found
            .map_or_else(Features::default, |found| Features { history: found.history, groups: found.groups })
    }

    /// Splits a name into its channel and the options after a question mark. Where that part cannot be read, it belongs
    /// to the channel's name, unless options have a meaning there.
    pub fn resolve<'a>(&self, name: &'a str) -> Result<(&'a str, SubscribeOptions), Problem> {
        match split_options(name) {
            Some((channel, options)) if options.is_ok() || self.features(channel) != Features::default() => {
                Ok((channel, options?))
            }
            _ => Ok((name, SubscribeOptions::default())),
        }
    }

    /// Resets the monthly counters when the month changes.
    fn turn(&self, month: Timestamp) {
        if self.month.swap(month.unix_ms(), Ordering::Relaxed) != month.unix_ms() {
            self.written.store(0, Ordering::Relaxed);
            self.connections_most.store(0, Ordering::Relaxed);
        }
    }

    /// Fails if the app has used up its monthly message quota.
    pub fn check(&self) -> Result<(), Problem> {
        let sent = [&self.unwritten, &self.reserved, &self.written]
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .sum::<u64>();
        let is_over = sent >= self.messages_max.load(Ordering::Relaxed);
        if is_over { Err(Problem::OverMessageQuota) } else { Ok(()) }
    }

    /// For a message whose outcome is known only later. Call `check` first.
    pub fn reserve(self: &Arc<Self>) -> Reservation {
        self.reserved.fetch_add(1, Ordering::Relaxed);
        Reservation(self.clone())
    }
}

/// The meters of all apps active on this node.
#[derive(Default)]
pub(super) struct Meters(Mutex<HashMap<AppId, Arc<Meter>>>);

impl Meters {
    /// Makes each app's next connection check the store for open interventions.
    pub fn forget_questions(&self) {
        self.0.lock().values().for_each(|meter| meter.questions.note());
    }

    pub fn of(&self, app: AppId) -> Arc<Meter> {
        self.0.lock().entry(app).or_default().clone()
    }
}

/// The id under which an app's connections are counted on all nodes.
fn counted_as(app: AppId) -> CredentialId {
    CredentialId::from_bytes(*app.as_bytes())
}

impl Realtime {
    /// Reserves a connection slot, or returns `None` if the app is at its limit.
    #[must_use]
    pub fn place(&self, app: &App, otherwise_max: usize) -> Option<Place> {
        self.note_limits(app);
        let most = app.limits.connections_max.map_or(otherwise_max, |most| most as usize);
        self.connections.place_among_all(counted_as(app.id), most)
    }

    /// Makes an app's quota and namespaces apply on this node, where it may have no connection.
    pub fn note_limits(&self, app: &App) {
        let most = app.limits.messages_per_month_max.unwrap_or(u64::MAX);
        let meter = self.meters.of(app.id);
        meter.messages_max.store(most, Ordering::Relaxed);
        let is_news = |known: &Namespaces| known.0 < app.revision;
        if is_news(&meter.namespaces.read()) {
            let mut known = meter.namespaces.write();
            if is_news(&known) {
                *known = Namespaces(app.revision, app.namespaces.clone());
                meter.is_bound.store(app.is_bound, Ordering::Release);
            }
        }
    }

    /// The channel that a name means, without the options of a subscription.
    pub fn channel_of<'a>(&self, app: &App, name: &'a str) -> Result<&'a str, Problem> {
        self.note_limits(app);
        self.meters.of(app.id).resolve(name).map(|(channel, _)| channel)
    }

    /// A channel's features. Works even if the app has no connection on this node.
    #[must_use]
    pub fn features(&self, app: &App, channel: &str) -> Features {
        self.note_limits(app);
        self.meters.of(app.id).features(channel)
    }

    /// Reloads an app on all nodes, so that its new channel features also apply to existing connections.
    pub async fn changed(&self, app: AppId) {
        self.read_again(app).await;
        self.ask(NodeRequest::Changed(app)).await;
    }

    pub(super) async fn read_again(&self, id: AppId) {
        self.keys.forget_app(id);
        match self.context.store.app(None, id).await {
            Ok(app) => {
                self.note_limits(&app);
                self.end_others(&app).await;
            }
            Err(error) => tracing::warn!(%error, "cannot reload an app; keeping its previous settings"),
        }
    }

    /// Closes connections that use an agent's peer id without being that agent, or whose agent was unbound.
    async fn end_others(&self, app: &App) {
        let agents = match self.context.store.app_agents(app.id).await {
            Ok(agents) => agents,
            Err(error) => return tracing::warn!(%error, "the agents of an app cannot be read"),
        };
        let is_other = |peer: &Arc<Peer>| match peer.agent() {
            Some(agent) => !agents.contains(&agent),
            None => app.is_bound && agent_of(&peer.grant.peer).is_some(),
        };
        for peer in self.directory.all().iter().filter(|peer| peer.app() == app.id && is_other(peer)) {
            peer.close(CloseCode::InvalidToken, "the peer id is an agent's, who is bound to the app or was");
        }
    }

    pub(super) fn connections_here(&self, app: AppId) -> usize {
        self.connections.count(counted_as(app)).sockets
    }

    /// The app's connection count on all nodes, as last reported.
    fn connections_everywhere(&self, app: AppId) -> usize {
        self.connections.count_everywhere(counted_as(app))
    }

    /// Returns an app's usage and its current connection count on all nodes.
    pub async fn usage(&self, app: AppId) -> StoreResult<(AppUsage, usize)> {
        let now = self.connections_here(app) + self.ask(NodeRequest::Count(app)).await;
        Ok((self.write_usage(app, now).await?, now))
    }

    /// Writes app usage to the store. Call every second and at shutdown.
    ///
    /// # Errors
    /// The store is unavailable; the next call retries.
    pub async fn flush(&self) -> StoreResult<()> {
        let apps: Vec<AppId> = {
            let mut meters = self.meters.0.lock();
            // Evict unused meters; they are reloaded on demand.
            meters.retain(|app, meter| {
                Arc::strong_count(meter) > 1
                    || meter.unwritten.load(Ordering::Relaxed) > 0
                    || self.connections_here(*app) > 0
            });
            meters.keys().copied().collect()
        };
        let month = self.context.environment.now().month().0;
        for app in apps {
            let (meter, connections) = (self.meters.of(app), self.connections_everywhere(app));
            meter.turn(month);
            let is_more = connections as u64 > meter.connections_most.load(Ordering::Relaxed);
            if is_more || meter.unwritten.load(Ordering::Relaxed) > 0 {
                self.write_usage(app, connections).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn write_usage(&self, app: AppId, connections: usize) -> StoreResult<AppUsage> {
        let meter = self.meters.of(app);
        let sent = meter.unwritten.swap(0, Ordering::Relaxed);
        let month = self.context.environment.now().month().0;
        meter.turn(month);
        match self.context.store.count_app_usage(app, month, sent, connections as u64).await {
            Ok(usage) => {
                meter.written.store(usage.messages, Ordering::Relaxed);
                meter.connections_most.store(usage.connections_most, Ordering::Relaxed);
                Ok(usage)
            }
            Err(error) => {
                meter.unwritten.fetch_add(sent, Ordering::Relaxed);
                Err(error)
            }
        }
    }
}
