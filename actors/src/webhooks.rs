//! Sends webhook deliveries: claims what is due from the store, sends it and records the result.
//!
//! The lease is on the webhook, not the delivery, so a receiver gets one call at a time from the
//! whole cluster. A dead node's lease expires, which makes delivery at least once. Later deliveries
//! may overtake one that awaits a retry.
//!
//! The store is asked again after connecting, just before sending, so neither a late notice nor a
//! paused node can cause a call to a revoked webhook. A disabled webhook refuses even a test, since
//! it would never be sent.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use muster_protocol::agents::account::Owner;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{CredentialId, DeliveryId, WebhookId};
use muster_protocol::base::json::Json;
use muster_protocol::base::text::hex;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limit;
use muster_protocol::limits::Limit;
use muster_protocol::webhooks::{
    ATTEMPTS_KEPT, Attempted, Delivery, EventKind, Events, SECRET_CHARS, URL_BYTES_MAX, Webhook,
    WebhookSettings, after_attempt,
};
use muster_protocol::wire::topic::{agent_topic, event, hirer_topic};
use serde_json::json;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::context::Context;
use crate::ports::store::{
    AttemptEntry, Claim, Page, PageRequest, Settled, StoreError, StoreResult, WebhookScope,
};
use crate::runtime;

/// Resolves to whether a delivery should still be sent. Awaited after connecting, just before
/// sending the request.
pub type Wanted<'a> = Pin<Box<dyn Future<Output = bool> + Send + 'a>>;

/// A receiver's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answered {
    pub status: u16,
    /// The delay the receiver requested before this delivery is retried.
    pub wait_ms: Option<u64>,
}

#[async_trait]
pub trait Caller: Send + Sync + 'static {
    /// Checks that a URL may be called. The result can change later.
    ///
    /// # Errors
    /// A sentence explaining that the URL is invalid or its destination is forbidden.
    async fn check(&self, url: &str) -> Result<(), String>;

    /// Connects, sends the delivery if it is still `wanted`, and returns the response.
    ///
    /// # Errors
    /// A short reason why there was no response. Never includes the URL.
    async fn call(
        &self,
        webhook: &Webhook,
        delivery: &Delivery,
        at: Timestamp,
        wanted: Wanted<'_>,
    ) -> Result<Answered, String>;
}

#[derive(Clone, Debug)]
pub struct NewWebhook {
    pub url: String,
    /// Events to subscribe to; all if empty.
    pub events: Vec<String>,
    /// Signing secret; generated if absent.
    pub secret: Option<String>,
}

pub struct Webhooks {
    context: Arc<Context>,
    caller: Arc<dyn Caller>,
    settings: WebhookSettings,
    webhooks_max: Limit,
    places: Arc<Semaphore>,
    /// Wakes the sender before the next poll.
    again: Notify,
}

/// How long a lease outlasts the timeout of one attempt.
const LEASE_MARGIN_MS: u64 = 20_000;

impl Webhooks {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        caller: Arc<dyn Caller>,
        settings: WebhookSettings,
    ) -> Arc<Self> {
        let places = Arc::new(Semaphore::new(settings.in_flight_max.max(1)));
        let again = Notify::new();
        Arc::new(Self {
            caller,
            settings,
            webhooks_max: limit!(context.limits, webhooks_per_owner_max),
            context: context.clone(),
            places,
            again,
        })
    }

    /// Creates a webhook that lasts as long as the credential `made_by`.
    ///
    /// # Errors
    /// Invalid field; forbidden URL; the owner's webhook limit is reached; `made_by` is revoked or
    /// expired.
    pub async fn create(
        &self,
        owner: Owner,
        made_by: CredentialId,
        new: NewWebhook,
    ) -> Result<Webhook, Refusal> {
        let misfit =
            |field, message: String| Refusal::field(ErrorCode::InvalidPayload, field, message);
        let events = Events::of(&new.events)?;
        if new.url.len() > URL_BYTES_MAX {
            return Err(misfit(
                "url",
                format!("must have at most {URL_BYTES_MAX} bytes"),
            ));
        }

        let secret = match new.secret {
            None => format!("whsec_{}", hex(&self.context.environment.random::<32>())),
            Some(secret)
                if SECRET_CHARS.contains(&secret.chars().count()) && !secret.contains('\0') =>
            {
                secret
            }
            Some(_) => {
                let least = SECRET_CHARS.start();
                let most = SECRET_CHARS.end();
                return Err(misfit(
                    "secret",
                    format!("must have {least} to {most} characters, and must not contain U+0000"),
                ));
            }
        };

        self.caller
            .check(&new.url)
            .await
            .map_err(|problem| misfit("url", problem))?;
        let now = self.context.environment.now();
        let webhook = Webhook {
            id: WebhookId::new(now, self.context.environment.id_entropy()),
            owner,
            made_by: Some(made_by),
            ends_at: None,
            url: new.url,
            secret,
            events,
            created_at: now,
            failing_since: None,
            disabled_at: None,
        };

        self.context
            .store
            .create_webhook(webhook, self.webhooks_max.value)
            .await
            .map_err(|error| match error {
                StoreError::NotFound => ErrorCode::Unauthenticated.into(),
                other => other.at(self.webhooks_max),
            })
    }

    /// Queues a test delivery.
    ///
    /// # Errors
    /// The webhook is unknown, belongs to someone else, is disabled, or has a full queue.
    pub async fn test(&self, whose: WebhookScope, id: WebhookId) -> Result<DeliveryId, Refusal> {
        let webhook = self.context.store.webhook(whose, id).await?;
        if let Some(disabled_at) = webhook.disabled_at {
            return Err(Refusal::new(ErrorCode::WebhookDisabled).with("disabled_at", &disabled_at));
        }

        let now = self.context.environment.now();
        let delivery = Delivery {
            // Uniformly distributed like the ids of real events, because the first byte selects a
            // slot.
            id: DeliveryId::from_bytes(self.context.environment.random()),
            event: EventKind::Test.as_str().to_owned(),
            data: Json::of(&json!({ "webhook_id": webhook.id })),
            created_at: now,
            attempts: 0,
        };
        let delivery_id = delivery.id;
        self.context
            .store
            .queue_delivery(webhook.id, delivery)
            .await?;
        self.again.notify_one();
        Ok(delivery_id)
    }

    /// Recent delivery attempts, newest first.
    ///
    /// # Errors
    /// The webhook is unknown or belongs to someone else.
    pub async fn attempts(
        &self,
        whose: WebhookScope,
        id: WebhookId,
    ) -> Result<Vec<AttemptEntry>, Refusal> {
        let webhook = self.context.store.webhook(whose, id).await?;
        self.context
            .store
            .attempts_of(webhook.id, ATTEMPTS_KEPT)
            .await
            .map_err(Refusal::from)
    }

    /// Returns when deliveries may be due before the next poll.
    pub async fn wait(&self) {
        self.again.notified().await;
    }

    /// Claims due deliveries and spawns a task to send each. Returns the number claimed.
    pub async fn send_due(self: &Arc<Self>) -> StoreResult<usize> {
        let free = self.places.available_permits();
        if free == 0 {
            return Ok(0);
        }

        let now = self.context.environment.now();
        let lease = u64::from_be_bytes(self.context.environment.random()) >> 1;
        let until_ms = self.settings.timeout_ms.saturating_add(LEASE_MARGIN_MS);
        let until = now.plus_ms(i64::try_from(until_ms).unwrap_or(i64::MAX));
        let share = self.settings.in_flight_max.div_ceil(4).max(1);
        let claims = self
            .context
            .store
            .claim_deliveries(now, lease, until, free, share)
            .await?;

        let count = claims.len();
        for claim in claims {
            // Only this function acquires permits, so `free` of them are still available.
            let Ok(place) = self.places.clone().try_acquire_owned() else {
                break;
            };
            let webhooks = self.clone();
            runtime::spawn(async move { webhooks.send(claim, place).await });
        }

        Ok(count)
    }

    async fn send(&self, claim: Claim, place: OwnedSemaphorePermit) {
        let Claim {
            webhook,
            delivery,
            lease,
        } = claim;
        let at = self.context.environment.now();
        let begin_ms = self.context.environment.monotonic_ms();

        // Any node may revoke the webhook's credential while this one connects. Nothing is sent in
        // that case.
        let has_ended = AtomicBool::new(false);
        let wanted = Box::pin(async {
            let is_claimed = self
                .context
                .store
                .is_claimed(
                    webhook.id,
                    delivery.id,
                    lease,
                    self.context.environment.now(),
                )
                .await;
            has_ended.store(is_claimed != Ok(true), Ordering::Relaxed);
            is_claimed == Ok(true)
        });

        let called = self.caller.call(&webhook, &delivery, at, wanted).await;
        if has_ended.load(Ordering::Relaxed) {
            return;
        }

        let duration_ms = self
            .context
            .environment
            .monotonic_ms()
            .saturating_sub(begin_ms);
        let (status, wait_ms, error) = match called {
            Ok(answered) => (Some(answered.status), answered.wait_ms, None),
            Err(problem) => (None, None, Some(problem)),
        };
        let has_answered = status.is_some();
        let attempted = Attempted {
            at,
            status,
            error,
            duration_ms,
        };

        let now = self.context.environment.now();
        let [chance] = self.context.environment.random();
        let (next, failing_since, disabled) = after_attempt(
            &self.settings,
            &webhook,
            &delivery,
            &attempted,
            wait_ms,
            now,
            chance,
        );

        self.context
            .metrics
            .webhook_attempts
            .get_or_create(&[("outcome", next.as_str())])
            .inc();
        let settled = Settled {
            delivery: delivery.id,
            event: delivery.event,
            attempt: delivery.attempts.saturating_add(1),
            attempted,
            next,
            failing_since,
            disabled_at: disabled.then_some(now),
        };

        match self
            .context
            .store
            .settle_delivery(webhook.id, lease, settled)
            .await
        {
            Ok(()) if disabled => self.tell_disabled(&webhook, now),
            // The webhook was deleted, or the lease expired and its new holder records its own
            // result.
            Ok(()) | Err(StoreError::Conflict | StoreError::NotFound) => {}
            Err(error) => tracing::warn!(%error, "cannot record the result of a webhook delivery"),
        }

        drop(place);
        if has_answered {
            // A reachable receiver may accept further deliveries even if it rejected this one. An
            // unreachable one waits for the next poll.
            self.again.notify_one();
        }
    }

    fn tell_disabled(&self, webhook: &Webhook, at: Timestamp) {
        let topic = match webhook.owner {
            Owner::Agent(agent) => agent_topic(agent),
            Owner::User(user) => hirer_topic(user),
        };
        let payload = json!({ "webhook_id": webhook.id, "url": webhook.url, "disabled_at": at });
        self.context
            .pubsub
            .publish(&topic, event::WEBHOOK_DISABLED, Json::of(&payload));
    }

    pub async fn get(&self, whose: WebhookScope, id: WebhookId) -> StoreResult<Webhook> {
        self.context.store.webhook(whose, id).await
    }

    pub async fn list(&self, whose: WebhookScope, page: PageRequest) -> StoreResult<Page<Webhook>> {
        self.context.store.webhooks(whose, page).await
    }

    pub async fn delete(&self, whose: WebhookScope, id: WebhookId) -> StoreResult<()> {
        self.context.store.delete_webhook(whose, id).await
    }
}
