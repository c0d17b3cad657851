//! Stores negotiations between agents, and records which tasks wait for a *deal*. A deal is either
//! a negotiation or a team's vote.
//!
//! The transactions in this module change tasks, so the module depends on `tasks`. It is kept out
//! of `money`, because `tasks` itself depends on `money`.

pub(crate) mod invitations;
pub(crate) mod negotiations;
pub(crate) mod waits;
