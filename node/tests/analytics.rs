//! Analytics from recording to query, over real stores: revenue, and buffering during a store
//! outage.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on ends"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use muster_actors::context::Context;
use muster_actors::metric_definitions::Metrics;
use muster_actors::ports::cluster::SingleNode;
use muster_actors::reports::analytics::{Analytics, CounterScope};
use muster_platform::environment::{Clock, Environment};
use muster_platform::system_clock;
use muster_protocol::agents::account::{
    CredentialKind, CredentialOwner, Scopes, SecretHash, StoredCredential, User,
};
use muster_protocol::agents::agent::AgentRegistration;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;
use muster_protocol::reports::analytics::{
    AnalyticsEvent, AnalyticsInterval, AnalyticsPeriod, Figures,
};
use muster_store::types::{AnalyticsEntry, AnalyticsQuery, AnalyticsStore};
use muster_store::{SqlAnalytics, Store, StoreError, StoreResult};

/// A store that can be cut off.
struct Cut {
    figures: SqlAnalytics,
    is_away: AtomicBool,
}

impl Cut {
    fn reach(&self) -> StoreResult<&SqlAnalytics> {
        let is_away = self.is_away.load(Ordering::Relaxed);
        if is_away {
            Err(StoreError::Unavailable("cut off".into()))
        } else {
            Ok(&self.figures)
        }
    }
}

#[async_trait]
impl AnalyticsStore for Cut {
    async fn add_analytics(&self, entries: Vec<AnalyticsEntry>) -> StoreResult<()> {
        self.reach()?.add_analytics(entries).await
    }

    async fn erase_analytics(
        &self,
        agents: Vec<AgentId>,
        capabilities: Vec<smol_str::SmolStr>,
    ) -> StoreResult<()> {
        self.reach()?.erase_analytics(agents, capabilities).await
    }

    async fn analytics_by_interval(
        &self,
        query: AnalyticsQuery,
    ) -> StoreResult<Vec<(Timestamp, Figures)>> {
        self.reach()?.analytics_by_interval(query).await
    }

    async fn analytics_by_capability(
        &self,
        query: AnalyticsQuery,
    ) -> StoreResult<Vec<(String, Figures)>> {
        self.reach()?.analytics_by_capability(query).await
    }

    async fn analytics_by_agent_and_capability(
        &self,
        query: AnalyticsQuery,
    ) -> StoreResult<Vec<(AgentId, String, Figures)>> {
        self.reach()?.analytics_by_agent_and_capability(query).await
    }

    async fn analytics_by_agent(
        &self,
        interval: AnalyticsInterval,
        since: Timestamp,
        after: Option<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<(AgentId, Figures)>> {
        self.reach()?
            .analytics_by_agent(interval, since, after, limit)
            .await
    }

    async fn purge_analytics(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize> {
        self.reach()?.purge_analytics(now, rows_max).await
    }

    async fn exchange_load(&self, node: &str, load: f64, now: Timestamp) -> StoreResult<Vec<f64>> {
        self.reach()?.exchange_load(node, load, now).await
    }

    async fn close_analytics(&self) {
        self.figures.close_analytics().await;
    }
}

/// A clock that stands still, so that no minute ends while a test counts.
struct Stopped;

impl Clock for Stopped {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(1_700_000_000_000)
    }

    fn monotonic_us(&self) -> u64 {
        1
    }
}

struct World {
    analytics: Arc<Analytics>,
    cut: Arc<Cut>,
    store: Arc<Store>,
    _folder: tempfile::TempDir,
}

fn world(entries_max: usize) -> World {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::embedded(folder.path(), &Limits::default()).unwrap());
    let figures = SqlAnalytics::embedded(folder.path()).unwrap();
    let cut = Arc::new(Cut {
        figures,
        is_away: AtomicBool::new(false),
    });

    let metrics = Metrics::register(&mut prometheus_client::registry::Registry::default());
    let cluster = Arc::new(SingleNode::new(NodeKey {
        name: "alone".into(),
        incarnation: 1,
    }));
    let limits = Limits {
        analytics_entries_max: entries_max,
        agents_per_user_max: 1_000,
        ..Limits::default()
    };

    let environment = Environment::new(Arc::new(Stopped), system_clock::environment().entropy);
    let context = Context::new(store.clone(), cluster, environment, limits, metrics, 1);
    let analytics = Analytics::new(&context, cut.clone(), "USD");
    World {
        analytics,
        cut,
        store,
        _folder: folder,
    }
}

async fn agent(store: &Store, n: u8, owner: Option<UserId>) -> AgentId {
    let now = Timestamp::from_unix_ms(1_700_000_000_000);
    let json = format!(
        r#"{{"name":"A","did":"did:x:{n}","capabilities":[],"pricing_model":"fixed","base_price":"1"}}"#
    );
    let registration: AgentRegistration = serde_json::from_str(&json).unwrap();
    let id = AgentId::new(now, [n; 10]);
    let agent = registration
        .into_agent(id, owner, now, &Limits::default())
        .unwrap();
    let key = StoredCredential {
        id: CredentialId::new(now, [n; 10]),
        kind: CredentialKind::AgentKey,
        owner: CredentialOwner::Agent(id),
        parent: None,
        issued_by: None,
        label: None,
        scopes: Scopes::ALL,
        created_at: now,
        expires_at: None,
        revoked_at: None,
    };

    store
        .create_agent(agent, key, SecretHash::from_secret(&format!("{n}")), 1_000)
        .await
        .unwrap();
    id
}

fn earned(agent: AgentId, capability: &str, amount: &str) -> AnalyticsEvent<'static> {
    let capability = Box::leak(capability.to_owned().into_boxed_str());
    AnalyticsEvent::Earned {
        agent,
        capability,
        amount: Amount::parse(amount).unwrap(),
    }
}

/// The total over all agents does not reveal who earned it.
#[tokio::test]
async fn revenue_is_summed_over_a_users_agents_and_over_all() {
    let world = world(1_000);
    let now = Timestamp::from_unix_ms(1_700_000_000_000);
    let user = User {
        id: UserId::new(now, [1; 10]),
        name: "U".into(),
        created_at: now,
        suspended_at: None,
    };
    world.store.create_user(user.clone()).await.unwrap();

    let one = agent(&world.store, 1, Some(user.id)).await;
    let two = agent(&world.store, 2, Some(user.id)).await;
    let other = agent(&world.store, 3, None).await;
    for event in [
        earned(one, "code", "1.5"),
        earned(one, "text", "0.000001"),
        earned(two, "code", "2"),
        earned(other, "code", "100"),
    ] {
        world.analytics.record(event);
    }

    for (whose, total, code) in [
        (CounterScope::Agent(one), "1.500001", "1.5"),
        (CounterScope::Agent(two), "2", "2"),
        (CounterScope::User(user.id), "3.500001", "3.5"),
        (CounterScope::Global, "103.500001", "103.5"),
    ] {
        let view = world
            .analytics
            .revenue(whose, AnalyticsPeriod::Week)
            .await
            .unwrap();
        assert_eq!(view.total.to_string(), total, "{whose:?}");
        assert_eq!(
            (
                view.by_capability[0].capability.as_str(),
                view.by_capability[0].amount.to_string()
            ),
            ("code", code.to_owned())
        );

        assert_eq!(view.by_day.len(), 1);
        assert_eq!(view.by_day[0].amount, view.total);
        let text = serde_json::to_string(&view).unwrap();
        assert!(!text.contains(&one.to_string()));
        assert_eq!(
            world
                .analytics
                .metrics(whose, AnalyticsPeriod::Hour)
                .await
                .unwrap()
                .revenue,
            Some(view.total)
        );
    }
}

/// During a store outage, counts are buffered up to a bound, and are neither lost nor counted
/// twice.
#[tokio::test]
async fn figures_wait_while_their_store_is_away() {
    let world = world(3);
    let agent = AgentId::from_bytes([7; 16]);
    world.analytics.record(AnalyticsEvent::MessageSent(agent));
    world.analytics.flush().await.unwrap();
    world.cut.is_away.store(true, Ordering::Relaxed);

    for _ in 0..10 {
        world.analytics.record(AnalyticsEvent::MessageSent(agent));
        assert!(world.analytics.flush().await.is_err());
    }

    assert!(
        world
            .analytics
            .metrics(CounterScope::Agent(agent), AnalyticsPeriod::Hour)
            .await
            .is_err()
    );

    assert_eq!(world.analytics.dropped(), 0);
    // An entry for it and one for all; there is place for one more.
    for n in 8..12 {
        world
            .analytics
            .record(AnalyticsEvent::MessageSent(AgentId::from_bytes([n; 16])));
    }

    assert_eq!(world.analytics.dropped(), 3);
    world.cut.is_away.store(false, Ordering::Relaxed);
    let metrics = world
        .analytics
        .metrics(CounterScope::Agent(agent), AnalyticsPeriod::Hour)
        .await
        .unwrap();
    assert_eq!(metrics.messages_sent, 11);
    assert_eq!(
        world
            .analytics
            .metrics(CounterScope::Global, AnalyticsPeriod::Hour)
            .await
            .unwrap()
            .messages_sent,
        15
    );

    world.analytics.flush().await.unwrap();
    assert_eq!(
        world
            .analytics
            .metrics(CounterScope::Agent(agent), AnalyticsPeriod::Hour)
            .await
            .unwrap()
            .messages_sent,
        11
    );
}
