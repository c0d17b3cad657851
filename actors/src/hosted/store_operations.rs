//! Runs the store operations that an instance requests.
//!
//! Before an instance starts, its node *claims* it. A claim increments the instance's epoch. The
//! store rejects writes that carry an older epoch, so a node that has lost the instance cannot
//! change its data.
//!
//! *Pages* are the blocks of the instance's own SQLite database.

use std::sync::Arc;
use std::time::Duration;

use muster_platform::cache::Cache;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::json::Json;
use muster_protocol::hosted::PAGE_BYTES;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::storage::{
    HostRequestResult, InstanceStoreCommand, InstanceStoreOperation, InstanceStoreResult,
};
use muster_protocol::hosted::timer::{HostedTimer, TimerRequest};
use muster_store::types::{NewTimer, QuotaOwner};
use muster_store::{StoreError, StoreResult};
use serde::Serialize;
use smol_str::{SmolStr, format_smolstr};
use tokio::sync::Semaphore;

use super::handover::InstanceHandovers;
use super::relay::HostedRelay;
use super::store_errors::{retry_until_stored, store_unavailable};
use super::timers::HostedTimers;
use crate::context::Context;

/// How many claims and state reads may run at once. Many instances start together when a host or a
/// node joins, and they could otherwise overload the store.
const CONCURRENT_LOADS_MAX: usize = 64;
const CACHED_OWNERS_MAX: usize = 65_536;
/// How long a class's cached owner is used before it is read again.
const OWNER_CACHE_TTL_MS: u64 = 1_000;
/// The limits on one page of a timer listing.
const TIMERS_PER_PAGE: usize = 200;
const PAYLOAD_BYTES_PER_PAGE: usize = 1024 * 1024;
/// How often an unfinished operation checks whether this node can still work.
const ABANDON_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct InstanceStoreRunner {
    relay: Arc<HostedRelay>,
    handovers: Arc<InstanceHandovers>,
    timers: Arc<HostedTimers>,
    load_permits: Semaphore,
    /// A class uses the storage quota of its owner. This caches each class's owner, together with
    /// the time when the owner was read from the store.
    quota_owners: Cache<SmolStr, (QuotaOwner, u64)>,
}

impl InstanceStoreRunner {
    pub fn new(
        relay: Arc<HostedRelay>,
        handovers: Arc<InstanceHandovers>,
        timers: Arc<HostedTimers>,
    ) -> Self {
        Self {
            relay,
            handovers,
            timers,
            load_permits: Semaphore::new(CONCURRENT_LOADS_MAX),
            quota_owners: Cache::new(CACHED_OWNERS_MAX),
        }
    }

    /// Runs an operation, or abandons it if this node cannot work. A write is otherwise retried
    /// forever, so a node that has lost the store would never release the instance's clients.
    ///
    /// An abandoned write has the same effect as a crash of the node. No client has seen the
    /// change, and the store rejects the write once the next owner has claimed the instance.
    pub async fn run(
        &self,
        key: &InstanceKey,
        operation: InstanceStoreOperation,
    ) -> InstanceStoreResult {
        let result_if_abandoned = match operation {
            InstanceStoreOperation::Save(..) | InstanceStoreOperation::Command(..) => {
                InstanceStoreResult::Fenced
            }
            InstanceStoreOperation::DeleteIfEmpty(_) => InstanceStoreResult::Written,
            InstanceStoreOperation::Claim | InstanceStoreOperation::Read => {
                InstanceStoreResult::Unavailable
            }
        };

        tokio::select! {
            biased;
            result = Box::pin(self.run_to_end(key, operation)) => result,
            () = self.wait_until_node_cannot_work() => result_if_abandoned,
        }
    }

    async fn wait_until_node_cannot_work(&self) {
        loop {
            tokio::time::sleep(ABANDON_CHECK_INTERVAL).await;
            if !self.relay.context.cluster.can_work() {
                return;
            }
        }
    }

    async fn run_to_end(
        &self,
        key: &InstanceKey,
        operation: InstanceStoreOperation,
    ) -> InstanceStoreResult {
        let Context { store, quotas, .. } = &*self.relay.context;
        let loaded = match operation {
            // Do not claim the instance while it belongs to another node, or while this node is cut
            // off from the cluster.
            InstanceStoreOperation::Claim if !self.handovers.wait_for_handover(key).await => {
                return InstanceStoreResult::Unavailable;
            }
            InstanceStoreOperation::Claim => self.claim(key).await,
            InstanceStoreOperation::Read => {
                let _permit = self.load_permits.acquire().await;
                store
                    .instance_state(key.clone())
                    .await
                    .map(InstanceStoreResult::Read)
            }
            InstanceStoreOperation::Save(epoch, change) => {
                if let Some((owner, _)) = self.quota_owners.get(&key.class) {
                    let page_bytes = change
                        .pages
                        .as_ref()
                        .map_or(0, |pages| pages.put.len() * PAGE_BYTES);
                    let state_bytes = change
                        .state
                        .as_ref()
                        .map_or(0, |state| state.as_bytes().len());
                    quotas.add(owner, page_bytes + state_bytes);
                }

                let is_saved =
                    retry_until_stored(|| store.save_instance(key.clone(), epoch, change.clone()))
                        .await;
                return if is_saved {
                    InstanceStoreResult::Written
                } else {
                    InstanceStoreResult::Fenced
                };
            }
            InstanceStoreOperation::DeleteIfEmpty(epoch) => {
                retry_until_stored(|| store.delete_instance_if_empty(key.clone(), epoch)).await;
                return InstanceStoreResult::Written;
            }
            InstanceStoreOperation::Command(epoch, command) => {
                return match self.run_command(key.clone(), epoch, command).await {
                    Err(StoreError::Fenced) => InstanceStoreResult::Fenced,
                    result => InstanceStoreResult::CommandFinished(
                        result.unwrap_or_else(|error| Err(store_unavailable(error))),
                    ),
                };
            }
        };

        loaded.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read a hosted agent's state; retrying");
            InstanceStoreResult::Unavailable
        })
    }

    /// Claims an instance and loads its data. If the class's owner has reached the storage quota,
    /// only existing instances can be claimed.
    async fn claim(&self, key: &InstanceKey) -> StoreResult<InstanceStoreResult> {
        let Context {
            store,
            environment,
            limits,
            quotas,
            ..
        } = &*self.relay.context;

        let _permit = self.load_permits.acquire().await;
        let is_within_quota = match quotas.admit(self.quota_owner(&key.class).await?, 0).await {
            Ok(()) => true,
            Err(refusal) if refusal.code == ErrorCode::QuotaExceeded => false,
            Err(_) => return Ok(InstanceStoreResult::Unavailable),
        };
        // A limit of 0 lets the claim succeed only if the instance already exists.
        let instances_max = if is_within_quota {
            limits.hosted_instances_per_class_max
        } else {
            0
        };

        match store
            .claim_instance(key.clone(), environment.now(), instances_max)
            .await
        {
            Err(StoreError::LimitReached) => Ok(if is_within_quota {
                InstanceStoreResult::ClassFull
            } else {
                InstanceStoreResult::OverQuota
            }),
            claimed => Ok(InstanceStoreResult::Claimed(Box::new(claimed?))),
        }
    }

    async fn quota_owner(&self, class: &SmolStr) -> StoreResult<QuotaOwner> {
        let now_ms = self.relay.context.environment.monotonic_ms();
        if let Some((owner, read_at_ms)) = self.quota_owners.get(class)
            && now_ms < read_at_ms + OWNER_CACHE_TTL_MS
        {
            return Ok(owner);
        }

        let owner = self
            .relay
            .context
            .store
            .quota_owner_of_class(class.clone())
            .await?;
        self.quota_owners.insert(class.clone(), (owner, now_ms));
        Ok(owner)
    }

    async fn run_command(
        &self,
        key: InstanceKey,
        epoch: u64,
        command: InstanceStoreCommand,
    ) -> StoreResult<HostRequestResult> {
        let store = &self.relay.context.store;
        Ok(Ok(match command {
            InstanceStoreCommand::SetTimer(request) => {
                return self.set_timer(key, epoch, *request).await;
            }
            InstanceStoreCommand::ListTimers(id, skip) => {
                Some(self.list_timers(key, id, skip).await?)
            }
            InstanceStoreCommand::CancelTimer(id) => {
                Some(Json::from_value(&store.cancel_timer(key, epoch, id).await?))
            }
            InstanceStoreCommand::Delete => {
                store.delete_instance(key, epoch).await.map(|()| None)?
            }
        }))
    }

    async fn set_timer(
        &self,
        key: InstanceKey,
        epoch: u64,
        request: TimerRequest,
    ) -> StoreResult<HostRequestResult> {
        let is_idempotent = request.idempotent;
        let needs_same_id = request.id.is_some() && is_idempotent.is_none();
        let finishing_timer_id = request.running_timer_id.clone();
        let id = format_smolstr!("{:014x}", self.relay.random_id());
        let timer = match HostedTimer::new(request, self.relay.context.environment.now(), id) {
            Ok(timer) => timer,
            Err(message) => return Ok(Err(message.into())),
        };

        let is_idempotent = is_idempotent.unwrap_or_else(|| timer.is_recurring());
        let timers_max = self.relay.context.limits.hosted_timers_max;
        let new_timer = NewTimer {
            timer,
            number: self.timers.next_number(),
            is_idempotent,
            needs_same_id,
            finishing_timer_id,
            timers_max,
        };

        let result = self
            .relay
            .context
            .store
            .set_timer(key, epoch, new_timer)
            .await;
        self.timers.wake();
        match result {
            Err(StoreError::LimitReached) => Ok(Err(format!(
                "an agent can have at most {timers_max} timers (`limits.hosted_timers_max`)"
            )
            .into())),
            result => Ok(Ok(Some(Json::from_value(&result?)))),
        }
    }

    async fn list_timers(
        &self,
        key: InstanceKey,
        id: Option<SmolStr>,
        skip: u32,
    ) -> StoreResult<Json> {
        #[derive(Serialize)]
        struct Page<'a> {
            list: &'a [HostedTimer],
            more: bool,
        }

        let timers = self
            .relay
            .context
            .store
            .timers(key, id, skip, TIMERS_PER_PAGE + 1)
            .await?;

        let mut bytes = 0;
        let fits = |timer: &&HostedTimer| {
            bytes += timer.payload.as_bytes().len();
            bytes <= PAYLOAD_BYTES_PER_PAGE
        };
        let count = timers.iter().take(TIMERS_PER_PAGE).take_while(fits).count();

        Ok(Json::from_value(&Page {
            list: &timers[..count],
            more: count < timers.len(),
        }))
    }
}
