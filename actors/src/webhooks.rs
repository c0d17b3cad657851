//! Manages webhooks and sends their deliveries. A delivery is one event for one webhook. Deliveries
//! wait in the store until they are due. The sender then reserves them, sends them and records the
//! results.
//!
//! To send a delivery, a node takes a lease on the whole webhook. A receiver therefore gets only
//! one request at a time from the whole cluster. If the node dies, its lease expires and the
//! delivery is sent again, so delivery is at least once. Later deliveries may overtake one that is
//! waiting for a retry.
//!
//! After connecting, and just before sending, the node checks its lease in the store again. A
//! revoked webhook is therefore never called, even if the node was paused or learned of the
//! revocation late.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{CredentialId, DeliveryId, WebhookId};
use muster_protocol::base::json::Json;
use muster_protocol::base::text::hex;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limit;
use muster_protocol::limits::Limit;
use muster_protocol::webhooks::{
    DeliveryAttempt, LOGGED_ATTEMPTS_MAX, SECRET_CHARS, URL_BYTES_MAX, Webhook, WebhookDelivery,
    WebhookEventKind, WebhookEventSet, WebhookSettings, after_attempt,
};
use muster_protocol::wire::topic::{agent_topic, event, hirer_topic};
use muster_store::types::{
    AttemptEntry, DeliveryResult, LeasedDelivery, PageRequest, ResultPage, WebhookScope,
};
use muster_store::{StoreError, StoreResult};
use serde_json::json;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::context::Context;

/// Resolves to whether a delivery should still be sent. Awaited after connecting, just before
/// sending the request.
pub type ShouldSend<'a> = Pin<Box<dyn Future<Output = bool> + Send + 'a>>;

/// A receiver's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WebhookResponse {
    pub status: u16,
    /// The delay the receiver requested before this delivery is retried.
    pub wait_ms: Option<u64>,
}

#[async_trait]
pub trait WebhookCaller: Send + Sync + 'static {
    /// Checks that a URL may be called. The result can change later, for example if the URL's DNS
    /// record changes.
    ///
    /// # Errors
    /// Returns a sentence that explains why the URL is invalid or its destination is forbidden.
    async fn check(&self, url: &str) -> Result<(), String>;

    /// Connects, sends the delivery if `should_send` resolves to `true`, and returns the response.
    ///
    /// # Errors
    /// Returns a short reason why there was no response. The reason never includes the URL.
    async fn call(
        &self,
        webhook: &Webhook,
        delivery: &WebhookDelivery,
        at: Timestamp,
        should_send: ShouldSend<'_>,
    ) -> Result<WebhookResponse, String>;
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
    caller: Arc<dyn WebhookCaller>,
    settings: WebhookSettings,
    webhooks_max: Limit,
    request_permits: Arc<Semaphore>,
    /// Wakes the sender before the next poll.
    wake_sender: Notify,
}

/// A lease lasts this much longer than the timeout of one attempt.
const LEASE_MARGIN_MS: u64 = 20_000;

impl Webhooks {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        caller: Arc<dyn WebhookCaller>,
        settings: WebhookSettings,
    ) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(settings.in_flight_max.max(1)));
        let wake_sender = Notify::new();
        Arc::new(Self {
            caller,
            settings,
            webhooks_max: limit!(context.limits, webhooks_per_owner_max),
            context: context.clone(),
            request_permits: permits,
            wake_sender,
        })
    }

    /// Creates a webhook. Revoking the credential that was used to create it deletes the webhook.
    ///
    /// # Errors
    /// Fails if a field is invalid, the URL is forbidden, the owner has too many webhooks, or the
    /// credential is revoked or has expired.
    pub async fn create(
        &self,
        owner: CredentialOwner,
        credential_id: CredentialId,
        new: NewWebhook,
    ) -> Result<Webhook, Refusal> {
        let invalid_field =
            |field, message: String| Refusal::field(ErrorCode::InvalidPayload, field, message);
        let events = WebhookEventSet::parse(&new.events)?;
        if new.url.len() > URL_BYTES_MAX {
            return Err(invalid_field(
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
                let min = SECRET_CHARS.start();
                let max = SECRET_CHARS.end();
                return Err(invalid_field(
                    "secret",
                    format!("must have {min} to {max} characters, and must not contain U+0000"),
                ));
            }
        };

        self.caller
            .check(&new.url)
            .await
            .map_err(|problem| invalid_field("url", problem))?;
        let now = self.context.environment.now();
        let webhook = Webhook {
            id: WebhookId::new(now, self.context.environment.id_entropy()),
            owner,
            creator_credential: Some(credential_id),
            url: new.url,
            secret,
            events,
            created_at: now,
            failing_since: None,
            disabled_at: None,
            lost_events: None,
        };

        self.context
            .store
            .create_webhook(webhook, self.webhooks_max.value)
            .await
            .map_err(|error| match error {
                StoreError::NotFound => ErrorCode::Unauthenticated.into(),
                other => other.into_refusal_with_limit(self.webhooks_max),
            })
    }

    /// Queues a test delivery.
    ///
    /// # Errors
    /// Fails if the webhook is unknown, belongs to someone else, is disabled or has a full queue.
    pub async fn test(&self, scope: WebhookScope, id: WebhookId) -> Result<DeliveryId, Refusal> {
        let webhook = self.context.store.webhook(scope, id).await?;
        if let Some(disabled_at) = webhook.disabled_at {
            return Err(
                Refusal::new(ErrorCode::WebhookDisabled).with_detail("disabled_at", &disabled_at)
            );
        }

        let now = self.context.environment.now();
        let delivery = WebhookDelivery {
            // Use a fully random id, as real events do. The id's first bits select a partition of
            // the webhook's queue, so it must be evenly distributed.
            id: DeliveryId::from_bytes(self.context.environment.random()),
            event: WebhookEventKind::Test.as_str().to_owned(),
            subject: None,
            data: Json::from_value(&json!({ "webhook_id": webhook.id })),
            created_at: now,
            attempts: 0,
        };
        let delivery_id = delivery.id;
        self.context
            .store
            .queue_delivery(webhook.id, delivery)
            .await?;
        self.wake_sender.notify_one();
        Ok(delivery_id)
    }

    /// Recent delivery attempts, newest first.
    ///
    /// # Errors
    /// Fails if the webhook is unknown or belongs to someone else.
    pub async fn attempts(
        &self,
        scope: WebhookScope,
        id: WebhookId,
    ) -> Result<Vec<AttemptEntry>, Refusal> {
        let webhook = self.context.store.webhook(scope, id).await?;
        self.context
            .store
            .attempts_of(webhook.id, LOGGED_ATTEMPTS_MAX)
            .await
            .map_err(Refusal::from)
    }

    /// Waits for a signal that there may be new deliveries to send. This lets the caller look for
    /// them before its next regular poll.
    pub async fn wait(&self) {
        self.wake_sender.notified().await;
    }

    /// Claims due deliveries and spawns a task to send each. Returns the number claimed.
    pub async fn send_due(self: &Arc<Self>) -> StoreResult<usize> {
        let free = self.request_permits.available_permits();
        if free == 0 {
            return Ok(0);
        }

        let now = self.context.environment.now();
        let lease = u64::from_be_bytes(self.context.environment.random()) >> 1;
        let lease_ms = self.settings.timeout_ms.saturating_add(LEASE_MARGIN_MS);
        let lease_expires_at = now.plus_ms(i64::try_from(lease_ms).unwrap_or(i64::MAX));
        let per_user_max = self.settings.in_flight_max.div_ceil(4).max(1);
        let claims = self
            .context
            .store
            .claim_deliveries(now, lease, lease_expires_at, free, per_user_max)
            .await?;

        let count = claims.len();
        for claim in claims {
            // Only this function acquires permits, so `free` of them are still available.
            let Ok(permit) = self.request_permits.clone().try_acquire_owned() else {
                break;
            };
            let webhooks = self.clone();
            muster_platform::spawn(async move { webhooks.send(claim, permit).await });
        }

        Ok(count)
    }

    async fn send(&self, claim: LeasedDelivery, permit: OwnedSemaphorePermit) {
        let LeasedDelivery {
            webhook,
            delivery,
            lease,
        } = claim;
        let at = self.context.environment.now();
        let begin_ms = self.context.environment.monotonic_ms();

        // Check the lease again just before sending. The webhook's credential may be revoked while
        // this node is connecting, and nothing may be sent in that case.
        let has_lost_claim = AtomicBool::new(false);
        let should_send = Box::pin(async {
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
            has_lost_claim.store(is_claimed != Ok(true), Ordering::Relaxed);
            is_claimed == Ok(true)
        });

        let result = self.caller.call(&webhook, &delivery, at, should_send).await;
        if has_lost_claim.load(Ordering::Relaxed) {
            return;
        }

        let duration_ms = self
            .context
            .environment
            .monotonic_ms()
            .saturating_sub(begin_ms);
        let (status, wait_ms, error) = match result {
            Ok(response) => (Some(response.status), response.wait_ms, None),
            Err(problem) => (None, None, Some(problem)),
        };
        let has_responded = status.is_some();
        let attempt = DeliveryAttempt {
            at,
            status,
            error,
            duration_ms,
        };

        let now = self.context.environment.now();
        let [random_byte] = self.context.environment.random();
        let (outcome, failing_since, should_disable) = after_attempt(
            &self.settings,
            &webhook,
            &delivery,
            &attempt,
            wait_ms,
            now,
            random_byte,
        );

        self.context
            .metrics
            .webhook_attempts
            .get_or_create(&[("outcome", outcome.as_str())])
            .inc();
        let settled = DeliveryResult {
            delivery: delivery.id,
            event: delivery.event,
            attempt: delivery.attempts.saturating_add(1),
            attempted: attempt,
            next: outcome,
            failing_since,
            disabled_at: should_disable.then_some(now),
        };

        match self
            .context
            .store
            .settle_delivery(webhook.id, lease, settled)
            .await
        {
            Ok(()) if should_disable => self.notify_disabled(&webhook, now),
            // There is nothing more to do. `NotFound` means that the webhook was deleted.
            // `Conflict` means that this node's lease expired, and the node that now holds the
            // lease records its own result.
            Ok(()) | Err(StoreError::Conflict | StoreError::NotFound) => {}
            Err(error) => tracing::warn!(%error, "cannot record the result of a webhook delivery"),
        }

        drop(permit);
        if has_responded {
            // The receiver responded, so send its next delivery right away, even if it rejected
            // this one. An unreachable receiver is not tried again until the next poll.
            self.wake_sender.notify_one();
        }
    }

    fn notify_disabled(&self, webhook: &Webhook, at: Timestamp) {
        let topic = match webhook.owner {
            CredentialOwner::Agent(agent) => agent_topic(agent),
            // The hirer topic is the topic on which a user receives events.
            CredentialOwner::User(user) => hirer_topic(user),
        };
        let payload = json!({ "webhook_id": webhook.id, "url": webhook.url, "disabled_at": at });
        self.context
            .pubsub
            .publish(&topic, event::WEBHOOK_DISABLED, Json::from_value(&payload));
    }

    pub async fn get(&self, scope: WebhookScope, id: WebhookId) -> StoreResult<Webhook> {
        self.context.store.webhook(scope, id).await
    }

    pub async fn list(
        &self,
        scope: WebhookScope,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Webhook>> {
        self.context.store.webhooks(scope, page).await
    }

    /// Makes a disabled webhook receive the events that happen from now on.
    pub async fn enable(&self, scope: WebhookScope, id: WebhookId) -> StoreResult<Webhook> {
        self.context.store.enable_webhook(scope, id).await
    }

    /// Deletes a webhook, and returns the number of events that it had not received yet.
    pub async fn delete(&self, scope: WebhookScope, id: WebhookId) -> StoreResult<u64> {
        self.context.store.delete_webhook(scope, id).await
    }
}
