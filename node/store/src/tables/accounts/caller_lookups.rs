//! Lets concurrent requests that present the same credential share one database read.
//!
//! A request only joins a read that has not been sent to the database yet. The request therefore
//! sees every revocation that was committed before the request arrived.

use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_protocol::agents::account::{SecretHash, StoredCredential};
use muster_protocol::agents::agent::Agent;
use tokio::sync::OnceCell;

use super::credentials::caller_by_hash;
use crate::sql::transaction;
use crate::{Store, StoreResult};

const PENDING_LOOKUPS_MAX: usize = 1_024;

/// A credential and, if an agent owns the credential, that agent.
type CallerLookupResult = StoreResult<(StoredCredential, Option<Agent>)>;

/// The reads that have not been sent to the database yet, by the hash of the credential.
pub struct CallerLookups(Arc<Cache<[u8; 32], Arc<OnceCell<CallerLookupResult>>>>);

impl Default for CallerLookups {
    fn default() -> Self {
        Self(Arc::new(Cache::new(PENDING_LOOKUPS_MAX)))
    }
}

impl Store {
    pub(crate) async fn look_up_caller(&self, hash: SecretHash) -> CallerLookupResult {
        let pending_lookups = self.caller_lookups.0.clone();
        let lookup = pending_lookups.upsert(*hash.as_bytes(), |lookup| lookup.clone());

        let read = || async {
            let result = self
                .read_shared(transaction!(|sql| {
                    // The read starts now, so later requests must not join it.
                    pending_lookups.remove(hash.as_bytes());
                    caller_by_hash(sql, hash).await
                }))
                .await;

            // The transaction above removes the entry when it starts. After an error, it may never
            // have started, so remove the entry here.
            if result.is_err() {
                self.caller_lookups.0.remove(hash.as_bytes());
            }
            result
        };

        lookup.get_or_init(read).await.clone()
    }
}
