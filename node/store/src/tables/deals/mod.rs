//! Negotiations between agents, and the tasks that wait for a *deal*, which is either a negotiation
//! or a team's vote. These transactions change tasks, so this module depends on `tasks`. It is
//! separate from `money`, on which `tasks` depends.

pub(crate) mod invitations;
pub(crate) mod negotiations;
pub(crate) mod waits;
