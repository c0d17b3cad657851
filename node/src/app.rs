//! State shared by all request handlers: the services, the configuration, authentication and
//! per-address limits.
//!
//! `Core` holds the services for tasks, agents and messages. `Realtime` serves publish/subscribe
//! channels, `HostedAgents` serves hosted agents, and `Erasure` deletes an account's data.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Once};

use http::HeaderMap;
use muster_actors::admin::Admin;
use muster_actors::connections::SocketReservation;
use muster_actors::erasure::Erasure;
use muster_actors::hosted::HostedAgents;
use muster_actors::node::Actors;
use muster_actors::realtime::Realtime;
use muster_actors::runtime::rate_limits::RateLimitBuckets;
use muster_actors::services::Core;
use muster_cluster::links::nodes::ClusterNodes;
use muster_platform::error::ConfigError;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::CredentialId;
use muster_protocol::limit;
use muster_protocol::wire::phoenix::handshake::OriginPolicy;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::addresses::{Networks, client_address, limit_key, proxy_hides_client};
use crate::admission::AdmissionControl;
use crate::auth::end_users::EndUserAuthenticator;
use crate::auth::jwks::Jwks;
use crate::auth::oidc::OidcClient;
use crate::auth::{Authenticator, OperatorToken};
use crate::config::Config;
use crate::event_loops::EventLoops;
use crate::longpoll::LongPollSessions;
use crate::metric_definitions::HttpMetrics;
use crate::outbound::webhook::WebhookClient;

/// Retry delay for a client at its socket limit.
const SOCKETS_RETRY_MS: u64 = 10_000;

pub struct App {
    pub core: Arc<Core>,
    pub realtime: Arc<Realtime>,
    pub hosted: Arc<HostedAgents>,
    pub admin: Arc<Admin>,
    pub erasure: Arc<Erasure>,
    pub config: Config,
    /// The links to the other nodes, if this node is part of a cluster.
    pub nodes: Option<Arc<ClusterNodes>>,
    pub auth: Authenticator,
    pub end_users: EndUserAuthenticator,
    /// The identity provider of the staff, if one is configured.
    pub oidc: Option<OidcClient>,
    /// Which browser origins may connect.
    pub origins: OriginPolicy,
    /// Proxies whose `X-Forwarded-For` is trusted.
    pub trusted_proxies: Networks,
    pub metrics: HttpMetrics,
    pub registry: Registry,
    pub admission: AdmissionControl,
    pub websockets: EventLoops,
    pub longpolls: Arc<LongPollSessions>,
    /// Cancelled during shutdown, to end event streams and MCP sessions.
    pub closing: CancellationToken,
    /// Requests that are being handled.
    pub handlers: TaskTracker,
    ip_limit_exempt: Networks,
    connect_buckets: RateLimitBuckets<IpAddr>,
    refund_buckets: RateLimitBuckets<IpAddr>,
    registration_buckets: RateLimitBuckets<IpAddr>,
    new_instance_buckets: RateLimitBuckets<IpAddr>,
}

impl App {
    pub fn new(
        actors: &Actors,
        config: Config,
        operator: OperatorToken,
        nodes: Option<Arc<ClusterNodes>>,
        metrics: HttpMetrics,
        registry: Registry,
        websockets: EventLoops,
    ) -> Result<Arc<Self>, ConfigError> {
        let core = actors.core.clone();
        let handlers = TaskTracker::new();
        let networks = |list: &[String]| Networks::parse(list).map_err(ConfigError);
        let exempt = networks(&config.limits.ip_limit_exempt)?;
        Ok(Arc::new(Self {
            auth: Authenticator::new(core.clone(), operator, exempt.clone()),
            end_users: EndUserAuthenticator {
                core: core.clone(),
                realtime: actors.realtime.clone(),
                jwks: Jwks::new(WebhookClient::new(&config.webhooks).map_err(ConfigError)?),
            },
            oidc: OidcClient::new(&config.oidc).map_err(ConfigError)?,
            origins: config.origin_policy()?,
            trusted_proxies: networks(&config.http.trusted_proxies)?,
            admission: AdmissionControl::new(&config.limits),
            connect_buckets: RateLimitBuckets::new(config.limits.connects_per_ip),
            refund_buckets: RateLimitBuckets::new(config.limits.connects_per_ip),
            registration_buckets: RateLimitBuckets::new(config.limits.registrations_per_ip),
            new_instance_buckets: RateLimitBuckets::new(config.limits.hosted_names_per_ip),
            longpolls: Arc::new(LongPollSessions::new(
                &core,
                handlers.clone(),
                metrics.longpoll_sessions.clone(),
            )),
            closing: CancellationToken::new(),
            handlers,
            realtime: actors.realtime.clone(),
            hosted: actors.hosted.clone(),
            admin: actors.admin.clone(),
            erasure: actors.erasure.clone(),
            core,
            config,
            nodes,
            metrics,
            registry,
            websockets,
            ip_limit_exempt: exempt,
        }))
    }

    /// Applies the per-address connection rate limit.
    #[must_use]
    pub fn may_connect(&self, client_ip: IpAddr) -> bool {
        self.take_rate_token(&self.connect_buckets, client_ip)
            .is_ok()
    }

    /// Every new connection takes one token from the rate limit of its IP address. This method
    /// gives the token back when the connection has failed authentication. Otherwise, a client that
    /// keeps retrying with an old key would use up the tokens, and block all other clients at the
    /// same address. The number of refunds is limited too.
    pub fn refund_connection(&self, client_ip: IpAddr) {
        let key = limit_key(client_ip);
        let now_ms = self.core.environment.monotonic_ms();
        if self.refund_buckets.take(key, now_ms).is_ok() {
            self.connect_buckets.refund(&key);
        }
    }

    /// Applies the per-address registration limit.
    pub fn may_register(&self, client_ip: IpAddr) -> Result<(), Refusal> {
        let limit = limit!(self.config.limits, registrations_per_ip);
        self.take_rate_token(&self.registration_buckets, client_ip)
            .map_err(|wait_ms| limit.exceeded(wait_ms))
    }

    /// Applies the per-address limit on creating instances of hosted agents.
    pub fn may_create_instance(&self, client_ip: IpAddr) -> Result<(), Refusal> {
        let limit = limit!(self.config.limits, hosted_names_per_ip);
        self.take_rate_token(&self.new_instance_buckets, client_ip)
            .map_err(|wait_ms| limit.exceeded(wait_ms))
    }

    /// Counts one more open socket for the credential. Fails if the credential already has the
    /// maximum number of sockets.
    pub fn reserve_socket(&self, credential: CredentialId) -> Result<SocketReservation, Refusal> {
        let limit = limit!(self.config.limits, sockets_per_credential_max);
        self.core
            .connections
            .reserve_socket(credential, limit.value)
            .ok_or_else(|| Refusal::rate_limited(SOCKETS_RETRY_MS).with_limit(&limit))
    }

    /// Whether per-address limits apply to this address.
    #[must_use]
    pub fn is_limited(&self, client_ip: IpAddr) -> bool {
        !self.ip_limit_exempt.contains(client_ip.to_canonical())
    }

    /// Returns the address of the client that sent a request over a connection from `peer`.
    ///
    /// Unknown clients behind a proxy must not inherit the exemption of the proxy's own address. They
    /// share the address `0.0.0.0` instead.
    #[must_use]
    pub fn client_address(&self, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
        if !self.is_limited(peer) && proxy_hides_client(peer, headers, &self.trusted_proxies) {
            static LOGGED: Once = Once::new();
            LOGGED.call_once(|| {
                tracing::info!(
                    %peer,
                    "the clients of a proxy share one address's limits. Add the proxy to `http.trusted_proxies`"
                );
            });
            return Ipv4Addr::UNSPECIFIED.into();
        }
        client_address(peer, headers, &self.trusted_proxies)
    }

    /// Takes a token from the address's bucket. The error is the time in milliseconds until the
    /// next token.
    fn take_rate_token(
        &self,
        buckets: &RateLimitBuckets<IpAddr>,
        client_ip: IpAddr,
    ) -> Result<(), u64> {
        if !self.is_limited(client_ip) {
            return Ok(());
        }
        buckets.take(limit_key(client_ip), self.core.environment.monotonic_ms())
    }
}
