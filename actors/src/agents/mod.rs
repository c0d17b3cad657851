//! Agents and their owners: accounts, records, blocks, and the invalidation of their caches across
//! nodes.

pub mod accounts;
pub mod addresses;
pub mod blocks;
pub mod changes;
pub mod counterpart;
pub mod directory;
pub(crate) mod invitations;
pub mod notices;
