//! Transfers and deletes classes.
//!
//! Both first give the class to nobody and wait until every node has cut off its hosts, clients and calls. So nothing
//! that the former owner has begun can reach the new owner's code.

use std::time::Duration;

use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::hosted::frame::Access;
use smol_str::SmolStr;

use super::Hosted;
use crate::ports::store::{AgentClass, ClassOwner, StoreError, StoreResult};

const NOBODY: ClassOwner = [0; 16];
/// Longer than a node takes to refresh its cache of classes and then to check its hosts.
const NOTICED_WITHIN: Duration = Duration::from_secs(3);
const ROWS_PER_TRANSACTION: usize = 1_000;

impl Hosted {
    /// `owner` may be an agent's id: the class then goes to that agent's user, if it has one. With `keep_access`,
    /// instances that change their owner stay behind the access rule that they had.
    pub async fn assign_class(
        &self,
        name: SmolStr,
        owner: UserId,
        keep_access: bool,
    ) -> StoreResult<AgentClass> {
        let (store, owner) = (&self.context.store, self.user_behind(*owner.as_bytes()).await?);
        let mut access_min = Access::Anyone;
        if let Some(former) = store.agent_class(name.clone()).await? {
            access_min = former.access_min;
            if self.user_behind(former.owner).await.ok() != Some(owner) {
                access_min = self.vacate(&former).await?;
                while store.purge_class_timers(name.clone(), ROWS_PER_TRANSACTION).await? > 0 {}
            }
        }
        self.set_owner(name, owner, if keep_access { access_min } else { Access::Anyone }).await
    }

    /// Deletes a class with all its instances, which frees its name.
    pub async fn delete_class(&self, name: SmolStr) -> StoreResult<()> {
        let store = &self.context.store;
        self.vacate(&store.agent_class(name.clone()).await?.ok_or(StoreError::NotFound)?).await?;
        while store.purge_class(name.clone(), ROWS_PER_TRANSACTION).await? > 0 {}
        self.note_class(&name, None);
        Ok(())
    }

    /// Takes a class from its owner. Returns the access rule that its instances need.
    async fn vacate(&self, class: &AgentClass) -> StoreResult<Access> {
        let access = self.access(class);
        self.set_owner(class.name.clone(), NOBODY, access).await?;
        tokio::time::sleep(NOTICED_WITHIN).await;
        let left = self.context.store.agent_class(class.name.clone()).await?;
        Ok(if left.is_some_and(|left| left.instances > 0) { access } else { Access::Anyone })
    }

    async fn set_owner(
        &self,
        name: SmolStr,
        owner: ClassOwner,
        access_min: Access,
    ) -> StoreResult<AgentClass> {
        let class = self.context.store.assign_class(name, owner, access_min).await?;
        self.note_class(&class.name, Some(class.clone()));
        Ok(class)
    }

    /// The user with this id or this agent, or else the agent itself.
    async fn user_behind(&self, id: ClassOwner) -> StoreResult<ClassOwner> {
        let store = &self.context.store;
        match store.agent(AgentId::from_bytes(id)).await {
            Err(StoreError::NotFound) => store.user(UserId::from_bytes(id)).await.map(|_| id),
            agent => Ok(agent?.owner.map_or(id, |user| *user.as_bytes())),
        }
    }
}
