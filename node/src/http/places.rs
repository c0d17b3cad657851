//! How many connections a node accepts. They stop short of the limit of open files, because the
//! store, cluster links and webhooks must always get a descriptor.

use std::net::IpAddr;

use muster_actors::runtime::shares::{Share, Shares};
use rustix::process::{Resource, getrlimit};

/// Descriptors for the store, listeners, cluster links, webhooks and probes.
pub const SPARE_DESCRIPTORS: u64 = 256;
/// The part of [`SPARE_DESCRIPTORS`] for connections that may be probes.
const PROBES_MAX: usize = 16;

/// The connections that a limit of open files leaves room for.
#[must_use]
pub fn connections_within(open_files_max: u64) -> usize {
    usize::try_from(open_files_max - SPARE_DESCRIPTORS.min(open_files_max / 2))
        .unwrap_or(usize::MAX)
}

/// The setting, or less if this process may not open so many files.
#[must_use]
pub fn connections_allowed(connections_max: usize) -> usize {
    connections_max.min(connections_within(
        getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
    ))
}

pub struct Places {
    all: Shares<IpAddr>,
    by_address: Shares<IpAddr>,
    /// Set if the limit of open files is what bounds the connections.
    for_probes: Option<Shares<IpAddr>>,
}

/// The one holder of the pools that are not divided.
const EVERYBODY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED);

/// A connection's slot.
pub struct Slot {
    _among_all: Share<IpAddr>,
    _of_address: Option<Box<Share<IpAddr>>>,
    /// Whether the node is full, and has accepted this connection only in case it is a probe.
    pub is_spare: bool,
}

impl Places {
    #[must_use]
    pub fn new(connections_max: usize) -> Self {
        let most = connections_allowed(connections_max);
        Self {
            all: Shares::fixed(most, most),
            by_address: Shares::fixed(most - most / 4, usize::MAX),
            for_probes: (most < connections_max).then(|| Shares::fixed(PROBES_MAX, PROBES_MAX)),
        }
    }

    /// `limited` is the address, if limits per address apply to it.
    #[must_use]
    pub fn take(&self, limited: Option<IpAddr>) -> Option<Slot> {
        let of_address = match limited {
            Some(address) => Some(Box::new(self.by_address.try_take(address, 1)?)),
            None => None,
        };
        let regular = self.all.try_take(EVERYBODY, 1);
        let is_spare = regular.is_none();
        let among_all = regular.or_else(|| self.for_probes.as_ref()?.try_take(EVERYBODY, 1))?;
        Some(Slot {
            _among_all: among_all,
            _of_address: of_address,
            is_spare,
        })
    }
}
