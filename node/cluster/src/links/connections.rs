//! Accepts TCP connections from other nodes, and opens (dials) connections to them. Addresses to
//! dial come from the configuration, from DNS and from other nodes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use muster_platform::failure_log::FailureLog;
use muster_platform::net::canonical_address;
use muster_protocol::base::backoff::Backoff;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::membership::Liveness;
use rustls::pki_types::{CertificateDer, ServerName};
use smol_str::SmolStr;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};

use super::handshake;
use super::handshake::HandshakeError;
use super::nodes::ClusterNodes;
use crate::stream::BoxedStream;
use crate::tls::Certificates;

/// How often the dialler checks for addresses that are due to be dialled.
const DIAL_INTERVAL: Duration = Duration::from_millis(100);
/// The delay after a failed dial.
const RETRY: Backoff = Backoff {
    first_ms: 200,
    max_ms: 3_000,
};
/// How long to skip an address that turned out to belong to this process.
const SELF_DIAL_PAUSE_MS: u64 = 60_000;
/// Interval between lookups of `cluster.dns`.
const DNS_EVERY_MS: u64 = 5_000;
const DNS_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum concurrent dials.
const DIALS_MAX: usize = 32;

/// Accepts connections from other nodes.
pub async fn listen(
    nodes: Arc<ClusterNodes>,
    listener: TcpListener,
    tls: Option<Arc<Certificates>>,
) {
    let handshake_permits = Arc::new(Semaphore::new(nodes.limits.cluster_handshakes_max));
    while let Some(accepted) = nodes.stop.run_until_cancelled(listener.accept()).await {
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept connections from other nodes");
                tokio::time::sleep(DIAL_INTERVAL).await;
                continue;
            }
        };

        let Ok(permit) = handshake_permits.clone().try_acquire_owned() else {
            nodes.metrics.count_connection("refused");
            continue;
        };

        let nodes = nodes.clone();
        let tls = tls.clone();
        nodes.clone().tasks.spawn(async move {
            let _permit = permit;
            let address = stream
                .peer_addr()
                .map(|address| canonical_address(address).to_string())
                .unwrap_or_default();
            if let Err(failure) = accept(&nodes, stream, tls).await {
                nodes.metrics.count_connection(failure_label(&failure));
                match failure {
                    HandshakeError::OwnAddress | HandshakeError::AlreadyConnected(_) => {}
                    failure => {
                        tracing::warn!(address, %failure, "handshake with an incoming node failed")
                    }
                }
            }
        });
    }
}

async fn accept(
    nodes: &Arc<ClusterNodes>,
    stream: TcpStream,
    tls: Option<Arc<Certificates>>,
) -> Result<(), HandshakeError> {
    set_options(nodes, &stream)?;
    with_handshake_timeout(nodes, async {
        let (mut io, certificate): (BoxedStream, _) = match tls {
            None => (Box::new(stream), None),
            Some(tls) => {
                let stream = tls.current().acceptor.accept(stream).await?;
                let certificate = leaf_certificate(stream.get_ref().1.peer_certificates())?;
                (Box::new(stream), Some(certificate))
            }
        };
        let connection =
            handshake::run_handshake(nodes, &mut io, certificate.as_ref(), false).await?;
        // `true` means that this node accepted the connection, and did not dial it.
        open(nodes, &connection, io, true);
        Ok(())
    })
    .await
}

async fn dial(
    nodes: &Arc<ClusterNodes>,
    address: &str,
    tls: Option<Arc<Certificates>>,
) -> Result<NodeKey, HandshakeError> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = stream.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    set_options(nodes, &stream)?;
    with_handshake_timeout(nodes, async {
        let (mut io, certificate): (BoxedStream, _) = match tls {
            None => (Box::new(stream), None),
            Some(tls) => {
                let name = ServerName::IpAddress(stream.peer_addr()?.ip().into());
                let stream = tls.current().connector.connect(name, stream).await?;
                let certificate = leaf_certificate(stream.get_ref().1.peer_certificates())?;
                (Box::new(stream), Some(certificate))
            }
        };
        let connection =
            handshake::run_handshake(nodes, &mut io, certificate.as_ref(), true).await?;
        let key = connection.peer.clone();
        open(nodes, &connection, io, false);
        Ok(key)
    })
    .await
}

fn leaf_certificate(
    certificates: Option<&[CertificateDer<'_>]>,
) -> Result<CertificateDer<'static>, HandshakeError> {
    let certificate = certificates.and_then(<[_]>::first);
    certificate
        .map(|certificate| certificate.clone().into_owned())
        .ok_or(HandshakeError::Malformed)
}

async fn with_handshake_timeout<T>(
    nodes: &ClusterNodes,
    handshake: impl Future<Output = Result<T, HandshakeError>>,
) -> Result<T, HandshakeError> {
    let timeout = Duration::from_millis(nodes.limits.handshake_timeout_ms);
    let result = tokio::time::timeout(timeout, handshake).await;
    result.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()))
}

/// Hands a connection to the transport after the handshake. If the connection does not become
/// usable in time, it is closed.
fn open(
    nodes: &Arc<ClusterNodes>,
    connection: &Arc<crate::direct_transport::NodeConnection>,
    io: BoxedStream,
    was_accepted: bool,
) {
    nodes.metrics.count_connection("linked");
    let Some(transport) = nodes.direct_transport.get() else {
        return nodes.connections.remove(connection);
    };

    transport.open(connection, io, was_accepted);
    let timeout = Duration::from_millis(nodes.config.down_after_ms);
    let connection = connection.clone();
    nodes.tasks.spawn(async move {
        // A connection that has neither opened nor closed by the timeout is stuck.
        let result = tokio::time::timeout(timeout, connection.closed.cancelled()).await;
        if result.is_err() && !connection.is_open() {
            connection.close_request.cancel();
        }
    });
}

/// Sets TCP timeouts and keepalive, so that both ends detect a dead connection.
fn set_options(nodes: &ClusterNodes, stream: &TcpStream) -> io::Result<()> {
    let config = &nodes.config;
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let probe = Duration::from_millis(config.heartbeat_ms.max(1_000));
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_millis(config.suspect_after_ms.max(1_000)))
        .with_interval(probe)
        .with_retries(3);

    // The TCP user timeout closes a connection whose data stays unacknowledged. Only Linux has this
    // option. On other systems, such a connection is closed when its heartbeats stop arriving.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(Duration::from_millis(config.down_after_ms)))?;
    socket.set_tcp_keepalive(&keepalive)
}

fn failure_label(failure: &HandshakeError) -> &'static str {
    match failure {
        HandshakeError::Io(_) => "broken",
        HandshakeError::Malformed => "malformed",
        HandshakeError::Refused(_) => "refused",
        HandshakeError::RefusedByPeer(_) => "refused_by_peer",
        HandshakeError::OwnAddress => "oneself",
        HandshakeError::AlreadyConnected(_) => "linked_already",
    }
}

/// The dialling state of one address.
#[derive(Default)]
struct DialTarget {
    /// The name of the node at this address, once it is known.
    node: Option<SmolStr>,
    has_answered: bool,
    is_own_address: bool,
    is_dialling: bool,
    /// Whether the node at this address has shut down in an orderly way, and has not come back.
    has_left: bool,
    failures: u32,
    next_at_ms: u64,
    /// The last error, which is stored so that a repeated error is logged only once.
    last_error: String,
    source: AddressSource,
}

impl DialTarget {
    /// Whether nobody is expected at this address. After a cluster is scaled down, DNS and gossip
    /// list the removed nodes for some time. An address in `cluster.peers` never goes away by
    /// itself, so the operator has to learn about it.
    fn is_vacant(&mut self, nodes: &ClusterNodes) -> bool {
        // The membership forgets a node before its address expires, so the answer is stored here.
        for record in nodes.peer_records() {
            if Some(&record.key.name) == self.node.as_ref() {
                self.has_left = record.liveness == Liveness::Left;
            }
        }
        self.has_left && self.source != AddressSource::Configuration
    }
}

/// Where an address comes from.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum AddressSource {
    #[default]
    Configuration,
    Dns,
    Gossip,
}

/// An address, and the result of dialling it.
type DialResult = (String, Result<NodeKey, HandshakeError>);

/// Dials each known address whenever there is no connection to the node at that address.
pub struct Dialler {
    nodes: Arc<ClusterNodes>,
    tls: Option<Arc<Certificates>>,
    targets: BTreeMap<String, DialTarget>,
    active_dials: usize,
    result_sender: mpsc::Sender<DialResult>,
    result_receiver: mpsc::Receiver<DialResult>,
}

impl Dialler {
    /// Creates a dialler that knows the addresses in `cluster.peers`.
    pub fn new(nodes: Arc<ClusterNodes>, tls: Option<Arc<Certificates>>) -> Self {
        let targets: BTreeMap<_, _> = nodes
            .config
            .peers
            .iter()
            .map(|address| (address.clone(), DialTarget::default()))
            .collect();
        nodes.set_unanswered(targets.len());

        let (result_sender, result_receiver) = mpsc::channel(DIALS_MAX);
        Self {
            nodes,
            tls,
            targets,
            active_dials: 0,
            result_sender,
            result_receiver,
        }
    }

    /// Dials until shutdown.
    pub async fn run(mut self) {
        let stop = self.nodes.stop.clone();
        let mut timer = tokio::time::interval(DIAL_INTERVAL);
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut next_dns_lookup_ms = 0;

        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                Some((address, result)) = self.result_receiver.recv() => self.record_dial_result(&address, result),
                _ = timer.tick() => {
                    let now_ms = self.nodes.now_ms();
                    if now_ms >= next_dns_lookup_ms && self.nodes.config.dns.is_some() {
                        next_dns_lookup_ms = now_ms + DNS_EVERY_MS;
                        self.resolve_dns().await;
                    }
                    self.add_gossiped_addresses(now_ms);
                    self.dial_due_targets(now_ms);
                }
            }
        }
    }

    /// Dials each address whose node is not connected and whose retry delay has passed.
    fn dial_due_targets(&mut self, now_ms: u64) {
        for (address, target) in &mut self.targets {
            let is_connected = target
                .node
                .as_ref()
                .is_some_and(|node| self.nodes.connections.current(node).is_some());
            if target.is_dialling
                || is_connected
                || now_ms < target.next_at_ms
                || self.active_dials >= DIALS_MAX
            {
                continue;
            }

            target.is_dialling = true;
            self.active_dials += 1;
            let nodes = self.nodes.clone();
            let tls = self.tls.clone();
            let address = address.clone();
            let result_sender = self.result_sender.clone();
            self.nodes.tasks.spawn(async move {
                let dialled = nodes
                    .stop
                    .run_until_cancelled(dial(&nodes, &address, tls))
                    .await;
                if let Some(result) = dialled {
                    // The receiver is dropped only at shutdown.
                    let _ = result_sender.send((address, result)).await;
                }
            });
        }
    }

    fn record_dial_result(&mut self, address: &str, result: Result<NodeKey, HandshakeError>) {
        self.active_dials -= 1;
        let now_ms = self.nodes.now_ms();
        let nodes = self.nodes.clone();
        let [random_byte] = nodes.environment.random();
        let retry_delay_ms = |failures| RETRY.jittered_ms(failures, 50..=100, random_byte);
        let Some(target) = self.targets.get_mut(address) else {
            return;
        };

        let is_expected_failure =
            matches!(result, Err(HandshakeError::Io(_))) && target.is_vacant(&nodes);
        if !is_expected_failure && let Err(failure) = &result {
            nodes.metrics.count_connection(failure_label(failure));
        }

        target.is_dialling = false;
        target.is_own_address = matches!(result, Err(HandshakeError::OwnAddress));
        match result {
            Ok(key) | Err(HandshakeError::AlreadyConnected(key)) => {
                target.node = Some(key.name);
                target.has_answered = true;
                target.has_left = false;
                target.failures = 0;
                target.last_error.clear();
                target.next_at_ms = now_ms + retry_delay_ms(0);
            }
            Err(HandshakeError::OwnAddress) => target.next_at_ms = now_ms + SELF_DIAL_PAUSE_MS,
            Err(failure) => {
                if let (HandshakeError::Io(error), Some(node)) = (&failure, &target.node)
                    && error.kind() == std::io::ErrorKind::ConnectionRefused
                {
                    self.nodes.record_connection_refused(node);
                }

                let problem = failure.to_string();
                if is_expected_failure || problem == target.last_error {
                    tracing::debug!(
                        place = address,
                        problem,
                        "still cannot connect to another node"
                    );
                } else {
                    tracing::warn!(
                        place = address,
                        problem,
                        "cannot connect to another node; retrying"
                    );
                    target.last_error = problem;
                }

                target.next_at_ms = now_ms + retry_delay_ms(target.failures);
                target.failures = target.failures.saturating_add(1);
            }
        }

        self.report_unanswered();
    }

    /// Counts the addresses from the configuration or DNS that have never responded, and passes the
    /// count to `ClusterMembership`. The count helps to decide whether this node is cut off from
    /// the other nodes, or is simply the only node.
    fn report_unanswered(&self) {
        let is_unanswered = |target: &&DialTarget| {
            !target.has_answered && !target.is_own_address && target.source != AddressSource::Gossip
        };
        let unanswered = self.targets.values().filter(is_unanswered);
        self.nodes.set_unanswered(unanswered.count());
    }

    /// Replaces the addresses that came from `source`.
    fn replace_addresses(&mut self, source: AddressSource, addresses: &[String]) {
        self.targets.retain(|address, target| {
            target.source != source || target.is_dialling || addresses.contains(address)
        });
        for address in addresses {
            self.targets
                .entry(address.clone())
                .or_insert_with(|| DialTarget {
                    source,
                    ..DialTarget::default()
                });
        }
    }

    /// Updates the targets with the addresses that other nodes have announced.
    fn add_gossiped_addresses(&mut self, now_ms: u64) {
        let addresses: Vec<String> = self
            .nodes
            .gossiped_addresses
            .all(now_ms)
            .iter()
            .map(ToString::to_string)
            .collect();
        self.replace_addresses(AddressSource::Gossip, &addresses);
    }

    /// Resolves `cluster.dns`.
    async fn resolve_dns(&mut self) {
        static FAILURES: FailureLog = FailureLog::new("cluster.dns");
        let Some(name) = self.nodes.config.dns.clone() else {
            return;
        };

        let lookup = tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host(&name)).await;
        let lookup = lookup.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let Some(resolved) =
            FAILURES.record(lookup.map_err(|error| format!("cannot resolve {name}: {error}")))
        else {
            return;
        };

        let addresses: Vec<String> = resolved
            .take(self.nodes.limits.cluster_peers_max)
            .map(|address| address.to_string())
            .collect();

        // An address that has been removed from DNS is no longer dialled, but an existing
        // connection stays open.
        self.replace_addresses(AddressSource::Dns, &addresses);
        self.report_unanswered();
    }
}
