//! Looks up the side of an agent or a caller.

use muster_protocol::agents::account::Principal;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::base::ids::AgentId;
use muster_protocol::tasks::record::Side;
use muster_store::{StoreResult, if_found};

use super::Context;

impl Context {
    /// Returns the agent with its current owner. An erased agent has no owner.
    pub(crate) async fn side_of(&self, agent: AgentId) -> StoreResult<Side> {
        let stored = if_found(self.store.agent(agent).await)?;
        Ok(Side {
            agent,
            owner: stored.and_then(|stored| stored.owner),
        })
    }

    pub(crate) async fn viewer_of(&self, principal: &Principal) -> StoreResult<Viewer> {
        match principal.agent {
            Some(agent) => Ok(self.side_of(agent).await?.viewer()),
            None => Ok(Viewer {
                agent: None,
                owner: principal.user,
            }),
        }
    }
}
