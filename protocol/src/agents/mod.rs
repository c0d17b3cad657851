//! Agents and their owners: credentials, profiles, visibility, discovery, presence and protocol
//! versions.

pub mod account;
pub mod agent;
pub mod audience;
pub mod capability;
pub mod connection_role;
pub mod discovery;
pub mod handlers;
pub mod input_schemas;
pub mod presence;
pub mod prices;
pub mod protocol_version;
pub mod ranking;
pub mod removed_handlers;
pub mod secret_masks;
pub mod staff;
pub mod status;
