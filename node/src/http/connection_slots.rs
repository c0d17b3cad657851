//! Limits how many connections a node accepts. Connections must not use up all the file descriptors
//! that the process may open, because the store, cluster links and webhooks must always be able to
//! get one.

use std::net::IpAddr;

use muster_actors::runtime::fair_semaphore::{FairPermit, FairSemaphore};
use rustix::process::{Resource, getrlimit};

/// Descriptors for the store, listeners, cluster links, webhooks and probes.
pub const SPARE_DESCRIPTORS: u64 = 256;
/// How many of the [`SPARE_DESCRIPTORS`] are reserved for connections that may be health probes.
const PROBES_MAX: usize = 16;

/// Returns how many connections fit within a limit of open files.
#[must_use]
pub fn connections_for_open_files(open_files_max: u64) -> usize {
    usize::try_from(open_files_max - SPARE_DESCRIPTORS.min(open_files_max / 2))
        .unwrap_or(usize::MAX)
}

/// Returns `connections_max`, or less if this process may not open that many files.
#[must_use]
pub fn connections_allowed(connections_max: usize) -> usize {
    connections_max.min(connections_for_open_files(
        getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
    ))
}

pub struct ConnectionSlots {
    all: FairSemaphore<IpAddr>,
    by_address: FairSemaphore<IpAddr>,
    /// Extra slots that let health probes connect while the node is full. These slots exist only if
    /// the process's limit of open files is lower than the configured connection limit.
    for_probes: Option<FairSemaphore<IpAddr>>,
}

/// A `FairSemaphore` needs an address for each permit. Pools that are not divided by address use
/// this placeholder for all connections.
const SHARED_POOL_KEY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED);

/// The permits of one open connection.
pub struct ConnectionSlot {
    _node_permit: FairPermit<IpAddr>,
    _address_permit: Option<Box<FairPermit<IpAddr>>>,
    /// Whether the node is full, and has accepted this connection only because it may be a health
    /// probe.
    pub is_probe_only: bool,
}

impl ConnectionSlots {
    #[must_use]
    pub fn new(connections_max: usize) -> Self {
        let max = connections_allowed(connections_max);
        Self {
            all: FairSemaphore::with_fixed_quota(max, max),
            by_address: FairSemaphore::with_fixed_quota(max - max / 4, usize::MAX),
            for_probes: (max < connections_max)
                .then(|| FairSemaphore::with_fixed_quota(PROBES_MAX, PROBES_MAX)),
        }
    }

    /// Takes a slot if one is free. `limited_address` is the client's address, or `None` if
    /// per-address limits do not apply to the client.
    #[must_use]
    pub fn try_acquire(&self, limited_address: Option<IpAddr>) -> Option<ConnectionSlot> {
        let address_permit = match limited_address {
            Some(address) => Some(Box::new(self.by_address.try_acquire(address, 1)?)),
            None => None,
        };
        let regular_permit = self.all.try_acquire(SHARED_POOL_KEY, 1);
        let is_probe_only = regular_permit.is_none();
        let node_permit =
            regular_permit.or_else(|| self.for_probes.as_ref()?.try_acquire(SHARED_POOL_KEY, 1))?;
        Some(ConnectionSlot {
            _node_permit: node_permit,
            _address_permit: address_permit,
            is_probe_only,
        })
    }
}
