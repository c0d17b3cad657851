//! Lets the requests that show the same credential share one read of it.
//!
//! A request only joins a read that has not been sent yet, so it sees every revocation that was
//! committed before it arrived.

use std::sync::Arc;

use muster_actors::ports::store::StoreResult;
use muster_actors::runtime::cache::Cache;
use muster_protocol::agents::account::{Credential, SecretHash};
use muster_protocol::agents::agent::Agent;
use tokio::sync::OnceCell;

use super::accounts::caller_by_hash;
use crate::SqlStore;
use crate::sql::transaction;

const WAITING_MAX: usize = 1_024;

type Found = StoreResult<(Credential, Option<Agent>)>;

/// The reads that wait to be sent.
pub struct CallerLookups(Arc<Cache<[u8; 32], Arc<OnceCell<Found>>>>);

impl Default for CallerLookups {
    fn default() -> Self {
        Self(Arc::new(Cache::new(WAITING_MAX)))
    }
}

impl SqlStore {
    pub(super) async fn look_up_caller(&self, hash: SecretHash) -> Found {
        let waiting = self.caller_lookups.0.clone();
        let lookup = waiting.upsert(*hash.as_bytes(), |lookup| lookup.clone());
        let read = || async {
            let found = self
                .read_shared(transaction!(|sql| {
                    waiting.remove(hash.as_bytes());
                    caller_by_hash(sql, hash).await
                }))
                .await;

            // It may have failed before it was sent.
            if found.is_err() {
                self.caller_lookups.0.remove(hash.as_bytes());
            }
            found
        };
        lookup.get_or_init(read).await.clone()
    }
}
