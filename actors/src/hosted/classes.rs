//! This node's cache of the owner and access rule of each agent class.

use std::collections::HashMap;

use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::hosted::names::Key;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::Hosted;
use crate::ports::store::{AgentClass, StoreError, StoreResult};

/// Cache lifetime.
const FRESH_MS: u64 = 1_000;

/// Cached classes, each with the time of its last store lookup.
#[derive(Default)]
pub(super) struct Classes(Mutex<HashMap<SmolStr, (AgentClass, u64)>>);

impl Hosted {
    /// Returns a class if it was ever hosted or reserved. Serves a stale entry while the store is unavailable.
    ///
    /// # Errors
    /// The store is unavailable and the class is not cached.
    pub async fn class(&self, name: &str) -> StoreResult<Option<AgentClass>> {
        let now_ms = self.context.environment.monotonic_ms();
        let known = match self.classes.0.lock().get_mut(name) {
            Some((class, at_ms)) if now_ms < *at_ms + FRESH_MS => return Ok(Some(class.clone())),
            Some((class, at_ms)) => {
                // One caller refreshes; the others use the stale entry meanwhile.
                *at_ms = now_ms;
                Some(class.clone())
            }
            None => None,
        };
        match self.context.store.agent_class(name.into()).await {
            Ok(class) => Ok(class.inspect(|class| self.note_class(class.clone()))),
            Err(error) => known.map(Some).ok_or(error),
        }
    }

    /// Updates the cache.
    pub fn note_class(&self, class: AgentClass) {
        self.classes.0.lock().insert(class.name.clone(), (class, self.context.environment.monotonic_ms()));
    }

    /// Whether connecting to or calling `key` would create a new instance.
    pub async fn is_new(&self, key: &Key) -> bool {
        let is_here = self.seats.has_any(key) || self.slots.read().contains_key(key);
        !is_here && self.context.store.has_instance(key.clone()).await == Ok(false)
    }

    pub async fn stored_class(&self, name: SmolStr) -> StoreResult<Option<AgentClass>> {
        self.context.store.agent_class(name).await
    }

    /// `owner` may be an agent's id: the class then goes to that agent's user, if it has one.
    pub async fn assign_class(&self, name: SmolStr, owner: UserId) -> StoreResult<AgentClass> {
        let store = &self.context.store;
        let owner = match store.agent(AgentId::from_bytes(*owner.as_bytes())).await {
            Err(StoreError::NotFound) => store.user(owner).await?.id,
            agent => agent?.owner.unwrap_or(owner),
        };
        let class = store.assign_class(name, *owner.as_bytes()).await?;
        self.note_class(class.clone());
        Ok(class)
    }
}
