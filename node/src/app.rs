//! State shared by all request handlers: the core, the configuration, authentication and per-address limits.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_actors::admin::Admin;
use muster_actors::hosted::Hosted;
use muster_actors::node::Actors;
use muster_actors::realtime::Realtime;
use muster_actors::runtime::rate_limits::Buckets;
use muster_actors::services::Core;
use muster_cluster::links::nodes::Nodes;
use muster_platform::error::ConfigError;
use muster_protocol::wire::phoenix::handshake::OriginPolicy;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::addresses::{Networks, limit_key};
use crate::auth::{Authenticator, OperatorToken};
use crate::config::Config;
use crate::event_loops::Loops;
use crate::longpoll::LongPolls;
use crate::metric_definitions::HttpMetrics;

pub struct App {
    pub core: Arc<Core>,
    pub realtime: Arc<Realtime>,
    pub hosted: Arc<Hosted>,
    pub admin: Arc<Admin>,
    pub config: Config,
    /// The links to other nodes, if this is one of several.
    pub nodes: Option<Arc<Nodes>>,
    pub auth: Authenticator,
    /// Which browser origins may connect.
    pub origins: OriginPolicy,
    /// Proxies whose `X-Forwarded-For` is trusted.
    pub trusted_proxies: Networks,
    pub metrics: HttpMetrics,
    pub registry: Registry,
    /// Permits for requests in flight.
    pub requests: Arc<Semaphore>,
    /// Permits for large bodies that are being read.
    pub large_bodies: Semaphore,
    pub websockets: Loops,
    pub longpolls: Arc<LongPolls>,
    /// Cancelled when event streams and MCP sessions are to end.
    pub closing: CancellationToken,
    /// Requests that are being handled.
    pub handlers: TaskTracker,
    exempt: Networks,
    connect_buckets: Buckets<IpAddr>,
    excuse_buckets: Buckets<IpAddr>,
    registration_buckets: Buckets<IpAddr>,
    name_buckets: Buckets<IpAddr>,
    ready: AtomicBool,
}

impl App {
    pub fn new(
        actors: &Actors,
        config: Config,
        operator: OperatorToken,
        nodes: Option<Arc<Nodes>>,
        metrics: HttpMetrics,
        registry: Registry,
        websockets: Loops,
    ) -> Result<Arc<Self>, ConfigError> {
        let (core, handlers) = (actors.core.clone(), TaskTracker::new());
        let networks = |list: &[String]| Networks::parse(list).map_err(ConfigError);
        let exempt = networks(&config.limits.ip_limit_exempt)?;
        Ok(Arc::new(Self {
            auth: Authenticator::new(core.clone(), operator, exempt.clone()),
            origins: config.origin_policy()?,
            trusted_proxies: networks(&config.http.trusted_proxies)?,
            requests: Arc::new(Semaphore::new(config.limits.http_requests_in_flight_max)),
            large_bodies: Semaphore::new(config.limits.http_large_bodies_max),
            connect_buckets: Buckets::new(config.limits.connects_per_ip),
            excuse_buckets: Buckets::new(config.limits.connects_per_ip),
            registration_buckets: Buckets::new(config.limits.registrations_per_ip),
            name_buckets: Buckets::new(config.limits.hosted_names_per_ip),
            longpolls: Arc::new(LongPolls::new(&core, handlers.clone(), metrics.longpoll_sessions.clone())),
            closing: CancellationToken::new(),
            handlers,
            realtime: actors.realtime.clone(),
            hosted: actors.hosted.clone(),
            admin: actors.admin.clone(),
            ready: AtomicBool::new(false),
            core,
            config,
            nodes,
            metrics,
            registry,
            websockets,
            exempt,
        }))
    }

    /// Applies the per-address connection rate limit.
    #[must_use]
    pub fn may_connect(&self, from: IpAddr) -> bool {
        self.within(&self.connect_buckets, from).is_ok()
    }

    /// Refunds the rate token of a connection that failed authentication, so that clients retrying with an old key do
    /// not starve others behind the same address. Refunds have their own rate limit.
    pub fn refund_connection(&self, from: IpAddr) {
        let (key, now_ms) = (limit_key(from), self.core.environment.monotonic_ms());
        if self.excuse_buckets.take(key, now_ms).is_ok() {
            self.connect_buckets.give_back(&key);
        }
    }

    /// Applies the per-address registration limit. The error is the retry delay in milliseconds.
    pub fn may_register(&self, from: IpAddr) -> Result<(), u64> {
        self.within(&self.registration_buckets, from)
    }

    /// Applies the per-address limit on creating hosted instances. The error is the retry delay in milliseconds.
    pub fn may_name_instance(&self, from: IpAddr) -> Result<(), u64> {
        self.within(&self.name_buckets, from)
    }

    /// Whether per-address limits apply to this address.
    #[must_use]
    pub fn is_limited(&self, from: IpAddr) -> bool {
        !self.exempt.contains(from.to_canonical())
    }

    fn within(&self, buckets: &Buckets<IpAddr>, from: IpAddr) -> Result<(), u64> {
        if !self.is_limited(from) {
            return Ok(());
        }
        buckets.take(limit_key(from), self.core.environment.monotonic_ms())
    }

    /// Called once the listeners are up.
    pub fn set_ready(&self) {
        self.ready.store(true, Ordering::Relaxed);
    }

    /// Whether the node takes work.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed) && !self.core.is_draining()
    }
}
