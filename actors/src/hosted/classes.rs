//! This node's cache of the owner and access rule of each agent class. Whoever was admitted under a
//! former owner or a more open rule is cut off when the cache learns of the change.
//!
//! A transfer or deletion first gives the class to nobody and waits until every node has cut off
//! its hosts, clients and calls. So nothing that the former owner has begun can reach the new
//! owner's code.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::hosted::frame::Access;
use smol_str::SmolStr;

use super::offers::Offers;
use super::requests::Requests;
use super::seats::Seats;
use crate::context::Context;
use crate::ports::store::{AgentClass, ClassOwner, StoreError, StoreResult};
use crate::runtime;
use crate::runtime::cache::Cache;

/// Cache lifetime.
const FRESH_MS: u64 = 1_000;
/// A class that is evicted would miss its next change, so this is far above what a node serves at
/// once.
const CLASSES_MAX: usize = 1 << 20;
const NOBODY: ClassOwner = [0; 16];
/// Longer than a node takes to refresh its cache of classes and then to check its hosts.
const NOTICED_WITHIN: Duration = Duration::from_secs(3);
const ROWS_PER_TRANSACTION: usize = 1_000;

pub struct Classes {
    context: Arc<Context>,
    seats: Arc<Seats>,
    requests: Arc<Requests>,
    offers: Arc<Offers>,
    /// Each class with the time of its last store lookup.
    cache: Cache<SmolStr, (AgentClass, u64)>,
}

impl Classes {
    pub(super) fn new(
        context: Arc<Context>,
        seats: Arc<Seats>,
        requests: Arc<Requests>,
        offers: Arc<Offers>,
    ) -> Self {
        Self {
            context,
            seats,
            requests,
            offers,
            cache: Cache::new(CLASSES_MAX),
        }
    }

    /// Returns a class if it was ever hosted or reserved. Serves a stale entry while the store is
    /// unavailable.
    ///
    /// # Errors
    /// The store is unavailable and the class is not cached.
    pub async fn get(&self, name: &str) -> StoreResult<Option<AgentClass>> {
        let now_ms = self.context.environment.monotonic_ms();
        let mut is_fresh = false;
        let known = self.cache.with(&name.into(), |(class, at_ms)| {
            is_fresh = now_ms < *at_ms + FRESH_MS;
            // One caller refreshes; the others use the stale entry meanwhile.
            *at_ms = if is_fresh { *at_ms } else { now_ms };
            class.clone()
        });

        if is_fresh {
            return Ok(known);
        }

        match self.context.store.agent_class(name.into()).await {
            Ok(class) => {
                self.update(name, class.clone());
                Ok(class)
            }
            Err(error) => known.map(Some).ok_or(error),
        }
    }

    /// Updates the cache with what the store has under a name.
    pub(super) fn update(&self, name: &str, class: Option<AgentClass>) {
        let now = class.as_ref().map(|class| (class.owner, class.access));
        let before = match class {
            Some(class) => self.cache.insert(
                name.into(),
                (class, self.context.environment.monotonic_ms()),
            ),
            None => self.cache.remove(&name.into()),
        };
        let Some((before, _)) = before else { return };
        let is_same_owner = now.is_some_and(|(owner, _)| owner == before.owner);
        if !is_same_owner {
            self.requests.fail_class(name);
        }

        if !is_same_owner || now.is_some_and(|(_, access)| access > before.access) {
            self.seats.close_class(name);
        }
    }

    /// Keeps the classes of this node's clients and requests fresh.
    pub(super) fn refresh(self: &Arc<Self>) {
        let mut names = self.requests.classes();
        names.extend(self.seats.classes());
        if names.is_empty() {
            return;
        }

        let classes = self.clone();
        runtime::spawn(async move {
            for name in names {
                let _next_time = classes.get(&name).await;
            }
        });
    }

    pub async fn get_stored(&self, name: SmolStr) -> StoreResult<Option<AgentClass>> {
        self.context.store.agent_class(name).await
    }

    pub async fn of_owner(&self, owner: ClassOwner) -> StoreResult<Vec<SmolStr>> {
        self.context.store.classes_of(owner).await
    }

    /// `owner` may be an agent's id: the class then goes to that agent's user, if it has one. With
    /// `keep_access`, instances that change their owner stay behind the access rule that they had.
    pub async fn assign(
        &self,
        name: SmolStr,
        owner: UserId,
        keep_access: bool,
    ) -> StoreResult<AgentClass> {
        let store = &self.context.store;
        let owner = self.user_behind(*owner.as_bytes()).await?;
        let mut access_min = Access::Anyone;
        if let Some(former) = store.agent_class(name.clone()).await? {
            access_min = former.access_min;
            if self.user_behind(former.owner).await.ok() != Some(owner) {
                access_min = self.vacate(&former).await?;
                while store
                    .purge_class_timers(name.clone(), ROWS_PER_TRANSACTION)
                    .await?
                    > 0
                {}
            }
        }

        self.set_owner(
            name,
            owner,
            if keep_access {
                access_min
            } else {
                Access::Anyone
            },
        )
        .await
    }

    /// Deletes a class with all its instances, which frees its name.
    pub async fn delete(&self, name: SmolStr) -> StoreResult<()> {
        let store = &self.context.store;
        self.vacate(
            &store
                .agent_class(name.clone())
                .await?
                .ok_or(StoreError::NotFound)?,
        )
        .await?;

        while store
            .purge_class(name.clone(), ROWS_PER_TRANSACTION)
            .await?
            > 0
        {}

        self.update(&name, None);
        Ok(())
    }

    /// Takes a class from its owner. Returns the access rule that its instances need.
    async fn vacate(&self, class: &AgentClass) -> StoreResult<Access> {
        let access = self.offers.access(class);
        self.set_owner(class.name.clone(), NOBODY, access).await?;
        tokio::time::sleep(NOTICED_WITHIN).await;
        let left = self.context.store.agent_class(class.name.clone()).await?;
        Ok(if left.is_some_and(|left| left.instances > 0) {
            access
        } else {
            Access::Anyone
        })
    }

    async fn set_owner(
        &self,
        name: SmolStr,
        owner: ClassOwner,
        access_min: Access,
    ) -> StoreResult<AgentClass> {
        let class = self
            .context
            .store
            .assign_class(name, owner, access_min)
            .await?;
        self.update(&class.name, Some(class.clone()));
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
