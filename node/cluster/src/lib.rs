//! The connections between the nodes of a cluster. This is the only crate that uses ractor_cluster
//! and Redis.
//!
//! # Layout
//! The layers are listed from the bottom up:
//! * [`config`], [`certificates`] and `tls` contain the settings and set up mutual TLS.
//! * `stream` and `direct_transport` send frames over direct connections, using ractor_cluster.
//! * [`transport`] and [`redis`] carry frames between nodes that cannot connect directly.
//! * [`links`] finds other nodes, tracks membership and delivers messages in order. It implements
//!   the `Cluster` trait of the `actors` crate.

pub mod certificates;
pub mod config;
mod direct_transport;
pub mod links;
pub mod redis;
mod stream;
mod tls;
pub mod transport;

use std::sync::Arc;

use muster_platform::environment::Environment;
use muster_platform::error::{ConfigError, RunError};
use muster_platform::net::bind;
use muster_protocol::base::node_key::{NodeKey, is_valid_name};
use muster_protocol::limits::Limits;

use self::config::{ClusterConfig, TransportChoice};
use self::direct_transport::DirectTransport;
use self::links::connections::Dialler;
use self::links::metric_definitions::ClusterMetrics;
use self::links::nodes::{ClusterNodes, ClusterNodesParts};
use self::redis::{ClusterSecrets, RedisTransport};
use self::tls::load_certificates;
use self::transport::FallbackTransport;

/// Returns the node name and incarnation (start time) that identify this process. If `cluster.node`
/// is not set, the host name is used. Fails if that host name is not a valid node name.
pub fn identity(config: &ClusterConfig, environment: &Environment) -> Result<NodeKey, ConfigError> {
    let name = match &config.node {
        Some(name) => name.clone(),
        None => muster_platform::net::hostname(),
    };
    if !is_valid_name(&name) {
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

/// Binds the listener for other nodes. No peer is accepted until the caller starts the cluster.
/// Only the Redis transport needs `secrets`.
///
/// # Errors
/// Fails if the configuration is invalid or the address cannot be bound.
pub async fn open(
    config: &ClusterConfig,
    secrets: ClusterSecrets,
    limits: &Limits,
    environment: &Environment,
    metrics: ClusterMetrics,
) -> Result<Arc<ClusterNodes>, RunError> {
    let local_node = identity(config, environment)?;
    let tls = load_certificates(config)?;
    let configured_address = config.listen_address()?;
    let address = if config.transport == TransportChoice::Auto {
        configured_address
    } else {
        None
    };
    let listener = match address {
        Some(address) => Some(
            bind(&address.to_string())
                .map_err(|error| format!("cannot listen for other nodes on {address}: {error}"))?,
        ),
        None => None,
    };

    let fallback = match &config.redis_url {
        Some(url) => Some(Arc::new(RedisTransport::new(redis::RedisTransportParts {
            config,
            url: url.reveal(),
            secrets: &secrets,
            limits,
            me: &local_node,
            environment,
            metrics: metrics.redis.clone(),
        })?) as Arc<dyn FallbackTransport>),
        None => None,
    };

    let parts = ClusterNodesParts {
        me: local_node,
        config: config.clone(),
        limits: limits.clone(),
        environment: environment.clone(),
        metrics,
        fallback,
    };

    let on_start = Box::new(move |nodes: Arc<ClusterNodes>| {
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

    let nodes = ClusterNodes::new(parts, on_start).await?;
    if let Some(address) = address {
        let transport =
            DirectTransport::start(&nodes.me, &nodes.cluster, Arc::new(nodes.clone())).await?;
        // The cell is still empty, so this cannot fail.
        let _ = nodes.direct_transport.set(transport);
        tracing::info!(%address, node = %nodes.me, cluster = %nodes.cluster, "listening for other nodes");
    }
    Ok(nodes)
}
