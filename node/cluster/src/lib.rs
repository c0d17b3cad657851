//! Links between the nodes of a cluster. Only this crate uses ractor_cluster and Redis.
//!
//! # Layout
//! From the lowest layer up:
//! * [`config`], [`certificates`], `tls`: settings and mutual TLS
//! * `stream`, `fabric`: frames over direct connections, through ractor_cluster
//! * [`transport`], [`redis`]: the fallback transport
//! * [`links`]: discovery, handshake, sessions, membership and routing; implements the actors'
//!   cluster port

pub mod certificates;
pub mod config;
mod fabric;
pub mod links;
pub mod redis;
mod stream;
mod tls;
pub mod transport;

use std::sync::Arc;

use muster_actors::ports::environment::Environment;
use muster_platform::error::{ConfigError, RunError};
use muster_platform::net::bind;
use muster_protocol::base::node_key::{NodeKey, is_name};
use muster_protocol::limits::Limits;

use self::config::{ClusterConfig, TransportChoice};
use self::fabric::Fabric;
use self::links::connections::Dialler;
use self::links::metric_definitions::ClusterMetrics;
use self::links::nodes::{Nodes, Parts};
use self::redis::Redis;
use self::tls::load_certificates;
use self::transport::Transport;

/// The node name and incarnation that identify this process. Fails if the hostname is needed and is
/// not a valid node name.
pub fn identity(config: &ClusterConfig, environment: &Environment) -> Result<NodeKey, ConfigError> {
    let name = match &config.node {
        Some(name) => name.clone(),
        None => muster_platform::net::hostname(),
    };
    if !is_name(&name) {
        return Err(ConfigError(format!(
            "cluster.node: the host name {name:?} is not a valid node name. Set `cluster.node` \
             to a name of 1 to 128 letters, digits, '.', '-' or '_'"
        )));
    }

    Ok(NodeKey {
        name: name.into(),
        incarnation: environment.now().unix_ms_unsigned(),
    })
}

/// Binds the cluster listener. No peer is accepted until the cluster is started through its port.
/// `secret` is the shared secret that the Redis transport needs.
///
/// # Errors
/// The configuration cannot be used, or the address cannot be listened on.
pub async fn open(
    config: &ClusterConfig,
    secret: Option<String>,
    limits: &Limits,
    environment: &Environment,
    metrics: ClusterMetrics,
) -> Result<Arc<Nodes>, RunError> {
    let me = identity(config, environment)?;
    let tls = load_certificates(config)?;
    let address = config
        .listen_address()?
        .filter(|_| config.transport == TransportChoice::Auto);
    let listener = match address {
        Some(address) => Some(
            bind(&address.to_string())
                .map_err(|error| format!("cannot listen for other nodes on {address}: {error}"))?,
        ),
        None => None,
    };

    let fallback = match &config.redis_url {
        Some(url) => Some(Arc::new(Redis::new(redis::Parts {
            config,
            url: url.reveal(),
            secret: secret.as_deref(),
            limits,
            me: &me,
            environment,
            metrics: metrics.redis.clone(),
        })?) as Arc<dyn Transport>),
        None => None,
    };

    let parts = Parts {
        me,
        config: config.clone(),
        limits: limits.clone(),
        environment: environment.clone(),
        metrics,
        fallback,
    };

    let begin = Box::new(move |nodes: Arc<Nodes>| {
        if let Some(fallback) = &nodes.fallback {
            fallback.start(Arc::new(nodes.clone()));
        }

        if let Some(listener) = listener {
            nodes.tasks.spawn(links::connections::listen(
                nodes.clone(),
                listener,
                tls.clone(),
            ));
            nodes.tasks.spawn(Dialler::new(nodes.clone(), tls).run());
        }

        nodes.tasks.spawn(nodes.clone().run_ticks());
    });

    let nodes = Nodes::new(parts, begin).await?;
    if let Some(address) = address {
        let fabric = Fabric::start(&nodes.me, &nodes.cluster, Arc::new(nodes.clone())).await?;
        let _only_once = nodes.fabric.set(fabric);
        tracing::info!(%address, node = %nodes.me, cluster = %nodes.cluster, "listening for other nodes");
    }
    Ok(nodes)
}
