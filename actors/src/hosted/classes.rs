//! This node's cache of the owner and access rule of each agent class. Whoever was admitted under a former owner or a
//! more open rule is cut off when the cache learns of the change.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::hosted::names::Key;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::Hosted;
use crate::ports::store::{AgentClass, ClassOwner, StoreResult};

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
            Ok(class) => {
                self.note_class(name, class.clone());
                Ok(class)
            }
            Err(error) => known.map(Some).ok_or(error),
        }
    }

    /// Updates the cache with what the store has under a name.
    pub(super) fn note_class(&self, name: &str, class: Option<AgentClass>) {
        let now = class.as_ref().map(|class| (class.owner, class.access));
        let before = match class {
            Some(class) => {
                self.classes.0.lock().insert(name.into(), (class, self.context.environment.monotonic_ms()))
            }
            None => self.classes.0.lock().remove(name),
        };
        let Some((before, _)) = before else { return };
        let is_same_owner = now.is_some_and(|(owner, _)| owner == before.owner);
        if !is_same_owner {
            self.askers.fail_class(name);
        }
        if !is_same_owner || now.is_some_and(|(_, access)| access > before.access) {
            self.seats.close_class(name);
        }
    }

    /// Keeps the classes of this node's clients and requests fresh.
    pub(super) fn refresh_classes(self: &Arc<Self>) {
        let mut names = self.askers.classes();
        names.extend(self.seats.classes());
        if names.is_empty() {
            return;
        }
        let hosted = self.clone();
        tokio::spawn(async move {
            for name in names {
                let _next_time = hosted.class(&name).await;
            }
        });
    }

    /// Whether connecting to or calling `key` would create a new instance.
    pub async fn is_new(&self, key: &Key) -> bool {
        let is_here = self.seats.has_any(key) || self.slots.read().contains_key(key);
        !is_here && self.context.store.has_instance(key.clone()).await == Ok(false)
    }

    pub async fn stored_class(&self, name: SmolStr) -> StoreResult<Option<AgentClass>> {
        self.context.store.agent_class(name).await
    }

    pub async fn classes_of(&self, owner: ClassOwner) -> StoreResult<Vec<SmolStr>> {
        self.context.store.classes_of(owner).await
    }
}
