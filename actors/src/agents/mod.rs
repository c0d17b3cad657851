//! The services for agents and the users who own them.
//!
//! * [`accounts`] manages users and credentials.
//! * [`directory`] registers and looks up agents, and [`changes`] updates their records.
//! * [`blocks`] hides blocked agents from each other's view of who is online.
//! * [`counterpart`] checks whether one agent may send work to another.
//! * [`addresses`] caches the information about agents that sending a message needs.
//! * [`notifications`] tells all nodes when an agent or a credential has changed.
//! * `invitations` sends a connecting agent the negotiations and payment channels that await it.

pub mod accounts;
pub mod addresses;
pub mod blocks;
pub mod changes;
pub mod counterpart;
pub mod directory;
pub(crate) mod invitations;
pub mod notifications;
