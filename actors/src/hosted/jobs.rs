//! Runs the store operations that an instance requests.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::json::Json;
use muster_protocol::hosted::PAGE_BYTES;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::storage::{Answer, Command, Job, Outcome, Problem};
use muster_protocol::hosted::timer::{Timer, TimerRequest};
use serde::Serialize;
use smol_str::{SmolStr, format_smolstr};
use tokio::sync::Semaphore;

use super::handover::Handovers;
use super::relay::Relay;
use super::timers::Timers;
use crate::context::Context;
use crate::ports::store::storage::QuotaOwner;
use crate::ports::store::{NewTimer, StoreError, StoreResult};
use crate::runtime::cache::Cache;

/// Retry delay after a failed store write.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Concurrent claims and state reads. When a host or node joins, all instances could otherwise
/// flood the store.
const LOADS_MAX: usize = 64;
const CLASSES_MAX: usize = 65_536;
/// How long a class's cached owner is used before it is read again.
const OWNER_FRESH_MS: u64 = 1_000;
/// Page size when listing timers.
const TIMERS_PER_ANSWER: usize = 200;
const PAYLOAD_BYTES_PER_ANSWER: usize = 1024 * 1024;

pub(super) fn store_unavailable(error: StoreError) -> Problem {
    tracing::warn!(%error, "cannot read or write a hosted agent's data in the store");
    Problem {
        why: "the store is unavailable. Retry later".into(),
        retry: true,
    }
}

/// Retries a write until it succeeds. Returns `false` if a newer epoch has fenced the write off.
pub(super) async fn retry_until_stored<F: Future<Output = StoreResult<()>>>(
    write: impl Fn() -> F,
) -> bool {
    let mut is_logged = false;
    loop {
        match write().await {
            Ok(()) => return true,
            Err(StoreError::Fenced) => return false,
            Err(_) if is_logged => {}
            Err(error) => tracing::warn!(%error, "cannot store a hosted agent's changes; retrying"),
        }
        is_logged = true;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

pub(super) struct Jobs {
    relay: Arc<Relay>,
    handovers: Arc<Handovers>,
    timers: Arc<Timers>,
    loads: Semaphore,
    /// The owner whose quota each class counts against, and when that owner was read.
    quota_owners: Cache<SmolStr, (QuotaOwner, u64)>,
}

impl Jobs {
    pub fn new(relay: Arc<Relay>, handovers: Arc<Handovers>, timers: Arc<Timers>) -> Self {
        Self {
            relay,
            handovers,
            timers,
            loads: Semaphore::new(LOADS_MAX),
            quota_owners: Cache::new(CLASSES_MAX),
        }
    }

    pub async fn run(&self, key: &Key, job: Job) -> Outcome {
        let Context { store, quotas, .. } = &*self.relay.context;
        let loaded = match job {
            Job::Claim if !self.handovers.may_claim(key).await => return Outcome::Away,
            Job::Claim => self.claim(key).await,
            Job::Read => {
                let _permit = self.loads.acquire().await;
                store.instance_state(key.clone()).await.map(Outcome::Read)
            }
            Job::Save(epoch, change) => {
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
                    Outcome::Written
                } else {
                    Outcome::Fenced
                };
            }
            Job::Tidy(epoch) => {
                retry_until_stored(|| store.tidy_instance(key.clone(), epoch)).await;
                return Outcome::Written;
            }
            Job::Command(epoch, command) => {
                return match self.run_command(key.clone(), epoch, command).await {
                    Err(StoreError::Fenced) => Outcome::Fenced,
                    answer => Outcome::Answered(
                        answer.unwrap_or_else(|error| Err(store_unavailable(error))),
                    ),
                };
            }
        };

        loaded.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read a hosted agent's state; retrying");
            Outcome::Away
        })
    }

    /// At a quota, only instances that exist can be claimed.
    async fn claim(&self, key: &Key) -> StoreResult<Outcome> {
        let Context {
            store,
            environment,
            limits,
            quotas,
            ..
        } = &*self.relay.context;

        let _permit = self.loads.acquire().await;
        let has_room = quotas
            .admit(self.quota_owner(&key.class).await?, 0)
            .await
            .is_ok();
        let most = if has_room {
            limits.hosted_instances_per_class_max
        } else {
            0
        };

        match store
            .claim_instance(key.clone(), environment.now(), most)
            .await
        {
            Err(StoreError::LimitReached) => Ok(if has_room {
                Outcome::Full
            } else {
                Outcome::OverQuota
            }),
            claimed => Ok(Outcome::Claimed(Box::new(claimed?))),
        }
    }

    async fn quota_owner(&self, class: &SmolStr) -> StoreResult<QuotaOwner> {
        let now_ms = self.relay.context.environment.monotonic_ms();
        if let Some((owner, _)) = self
            .quota_owners
            .get(class)
            .filter(|(_, read_ms)| now_ms < read_ms + OWNER_FRESH_MS)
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

    async fn run_command(&self, key: Key, epoch: u64, command: Command) -> StoreResult<Answer> {
        let store = &self.relay.context.store;
        Ok(Ok(match command {
            Command::Schedule(request) => return self.set_timer(key, epoch, *request).await,
            Command::Schedules(id, skip) => Some(self.list_timers(key, id, skip).await?),
            Command::Cancel(id) => Some(Json::of(&store.cancel_timer(key, epoch, id).await?)),
            Command::Delete => store.delete_instance(key, epoch).await.map(|()| None)?,
        }))
    }

    async fn set_timer(&self, key: Key, epoch: u64, request: TimerRequest) -> StoreResult<Answer> {
        let is_idempotent = request.idempotent;
        let ending = request.ending.clone();
        let id = format_smolstr!("{:014x}", self.relay.number());
        let timer = match Timer::new(request, self.relay.context.environment.now(), id) {
            Ok(timer) => timer,
            Err(why) => return Ok(Err(why.into())),
        };
        let is_idempotent = is_idempotent.unwrap_or_else(|| timer.is_recurring());
        let most = self.relay.context.limits.hosted_timers_max;
        let new = NewTimer {
            timer,
            number: self.timers.next_number(),
            is_idempotent,
            ending,
            most,
        };

        let set = self.relay.context.store.set_timer(key, epoch, new).await;
        self.timers.wake();
        match set {
            Err(StoreError::LimitReached) => Ok(Err(format!(
                "an agent can have at most {most} timers (`limits.hosted_timers_max`)"
            )
            .into())),
            set => Ok(Ok(Some(Json::of(&set?)))),
        }
    }

    async fn list_timers(&self, key: Key, id: Option<SmolStr>, skip: u32) -> StoreResult<Json> {
        #[derive(Serialize)]
        struct Page<'a> {
            list: &'a [Timer],
            more: bool,
        }
        let timers = self
            .relay
            .context
            .store
            .timers(key, id, skip, TIMERS_PER_ANSWER + 1)
            .await?;

        let mut bytes = 0;
        let fits = |timer: &&Timer| {
            bytes += timer.payload.as_bytes().len();
            bytes <= PAYLOAD_BYTES_PER_ANSWER
        };
        let count = timers
            .iter()
            .take(TIMERS_PER_ANSWER)
            .take_while(fits)
            .count();

        Ok(Json::of(&Page {
            list: &timers[..count],
            more: count < timers.len(),
        }))
    }
}
