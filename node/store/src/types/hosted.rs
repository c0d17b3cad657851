//! The classes and timers of hosted agents.

use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::project::ProjectIdentity;
use muster_protocol::hosted::timer::HostedTimer;
use smol_str::SmolStr;

#[derive(Clone, Debug)]
pub struct NewTimer {
    pub timer: HostedTimer,
    /// Orders the timers that are due at the same time. A timer that was set later has a higher
    /// number.
    pub number: u64,
    /// Whether to reuse an equivalent existing timer.
    pub is_idempotent: bool,
    /// Whether a timer is reused only if it has the same id.
    pub needs_same_id: bool,
    /// The id of a timer that is running for the last time. That timer is about to be deleted, so
    /// it must not be reused.
    pub finishing_timer_id: Option<SmolStr>,
    /// Maximum number of timers for the instance.
    pub timers_max: usize,
}

/// A timer leased for execution.
#[derive(Clone, Debug, PartialEq)]
pub struct DueTimer {
    pub key: InstanceKey,
    pub timer: HostedTimer,
    /// See [`NewTimer::number`].
    pub number: u64,
}

/// The id of a user, or of an agent that belongs to no user.
pub type ClassOwner = [u8; 16];

/// A class of hosted agents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentClass {
    /// The class's name as spelled in addresses.
    pub name: SmolStr,
    /// The account that may host the class.
    pub owner: ClassOwner,
    /// The access rule that was declared most recently by a process that runs the class.
    pub access: Access,
    /// The widest access that the class may grant. If `access` allows more callers, this value
    /// applies instead.
    ///
    /// The limit is set when the class changes owner. It keeps the new owner from exposing the
    /// former owner's instances to more callers than before.
    pub access_min: Access,
    /// Whether a host may serve the class to anyone without declaring that. This is true only for a
    /// class that has been public since before hosts had to declare an access rule.
    pub is_public_by_default: bool,
    /// The number of instances that are running or have stored data.
    pub instances: u64,
    /// The keys that identify the project whose data the instances hold. The list is empty if no
    /// host has run the class since it was assigned.
    pub project_keys: Vec<SmolStr>,
    /// The name of that project's package, if its hosts have given one.
    pub package: Option<SmolStr>,
    /// The `deployment_keys` that the class was last declared with.
    pub deployment_keys: Vec<SmolStr>,
}

impl AgentClass {
    /// Returns the project whose data the instances hold.
    #[must_use]
    pub fn project(&self) -> ProjectIdentity {
        ProjectIdentity::new(self.project_keys.clone(), self.package.clone())
    }
}
