//! The service for messages between agents. It authorises, validates and stores messages, answers
//! queries, expires old messages, and notifies senders of status changes. A recipient *settles* a
//! message by acknowledging or rejecting it.
//!
//! [`mailbox`] delivers and retries the messages. [`crate::agents::addresses`] caches the settings
//! of senders and recipients.
//!
//! Terms used here:
//!
//! * An agent's *address* is its cached record, with the settings that are needed to send it a
//!   message.
//! * The caller (`Principal`) is an agent, or a user who owns agents.

pub mod mailbox;
mod unhandled;
mod writer;

use std::sync::Arc;

use muster_platform::group_commit;
use muster_platform::group_commit::{BatchCommitter, BatchLimits, WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::protocol_version::{ProtocolVersion, negotiate};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::limit;
use muster_protocol::messages::chains::ChainLimit;
use muster_protocol::messages::message::{
    AgentMessage, MessageReceipt, MessageRequest, MessageStatus, MessageVerdict, SettledMessage,
    check_dedup_key, kinds,
};
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_protocol::signing::statement::{self, Digest};
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::{event, messages_topic};
use muster_store::types::{
    DeliveryOutcome, FileParty, FilesToHold, MailboxSender, MessageFilter, MessageSettlement,
    MessageToStore, PageRequest, RECORD_BYTES, ROW_BYTES, ResultPage, queued_bytes,
};
use muster_store::{StoreError, StoreResult, if_found};

use self::mailbox::Mailboxes;
use self::writer::{MessageWriter, PendingSend};
use crate::agents::addresses::{AddressCache, AgentAddress};
use crate::agents::changes::AgentUpdater;
use crate::agents::counterpart::{are_acquainted, unknown_agent_error, work_not_accepted_error};
use crate::context::Context;
use crate::context::expiry_backlog::ExpiringData;
use crate::files::holding::hold;
use crate::reports::analytics::Analytics;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::tasks::handoffs::Handoffs;

pub struct MessageService {
    context: Arc<Context>,
    /// Cache of sender and recipient records.
    addresses: Arc<AddressCache>,
    notifier: StatusNotifier,
    rate_limits: RateLimitBuckets<AgentId>,
    send_queue: WriteQueue<PendingSend>,
    settle_queue: WriteQueue<(MessageSettlement, Reply<DeliveryOutcome>)>,
    handoffs: Arc<Handoffs>,
    changes: Arc<AgentUpdater>,
    analytics: Arc<Analytics>,
    chain_limit: ChainLimit,
}

/// Reports status changes to senders and to recipients' mailboxes.
#[derive(Clone)]
pub(crate) struct StatusNotifier {
    pub context: Arc<Context>,
    pub mailboxes: Mailboxes,
}

impl StatusNotifier {
    /// Returns whether the agent is subscribed to its messages on some node.
    fn is_subscribed(&self, agent: AgentId) -> bool {
        let pubsub = &self.context.pubsub;
        self.mailboxes.is_joined(agent)
            || !pubsub.interested_nodes(&messages_topic(agent)).is_empty()
    }

    /// Publishes a message's status to its sender.
    pub fn notify_sender(&self, outcome: &DeliveryOutcome) {
        if self.is_subscribed(outcome.from) {
            let topic = messages_topic(outcome.from);
            self.context
                .pubsub
                .publish(&topic, event::MESSAGE_STATUS, status_payload(outcome));
        }
    }

    /// Stops delivering these messages, which have been acknowledged or rejected, or have expired.
    /// Also notifies the sender of each message whose status has just changed.
    fn on_settled<'a>(&self, outcomes: impl Iterator<Item = &'a DeliveryOutcome> + Clone) {
        self.mailboxes
            .notify_settled(outcomes.clone().map(|outcome| (outcome.to, outcome.id)));
        for outcome in outcomes.filter(|outcome| outcome.has_changed) {
            self.notify_sender(outcome);
        }
    }
}

/// The payload of a message status event or reply.
#[must_use]
pub fn status_payload(outcome: &DeliveryOutcome) -> Json {
    Json::from_value(&SettledMessage {
        id: outcome.id,
        status: outcome.status,
        reason: outcome.reason.as_deref(),
        retry_count: outcome.retries,
    })
}

/// Stores acknowledgements and rejections, many in one transaction.
struct SettlementWriter {
    context: Arc<Context>,
    notifier: StatusNotifier,
}

impl BatchCommitter for SettlementWriter {
    const NAME: &'static str = "message_settler";
    type Write = (MessageSettlement, Reply<DeliveryOutcome>);

    async fn commit(&self, batch: Vec<Self::Write>) {
        let (requests, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let requested_status: Vec<MessageStatus> = requests
            .iter()
            .map(|settle| settle.verdict.status())
            .collect();
        let settled = match self.context.store.settle_messages(requests).await {
            Ok(settled) => settled,
            Err(error) => return Reply::refuse_all(replies, &error.into()),
        };

        // Stop the delivery before replying, so that a message is never pushed after its
        // acknowledgement was confirmed.
        self.notifier.on_settled(settled.iter().flatten());
        for ((reply, requested_status), settled) in
            replies.into_iter().zip(requested_status).zip(settled)
        {
            reply.send(match settled {
                // The message has the requested status. This includes a repeated request, such as a
                // second acknowledgement.
                Ok(outcome) if outcome.status == requested_status => Ok(outcome),
                Ok(outcome) => Err(not_active_error(outcome.status)),
                Err(error) => Err(error.into()),
            });
        }
    }
}

fn not_active_error(status: MessageStatus) -> Refusal {
    Refusal::wrong_status(ErrorCode::MessageNotActive, status.as_str())
}

/// The maximum number of messages that one transaction expires or purges.
const EXPIRY_BATCH_SIZE: usize = 1_000;
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

impl MessageService {
    /// Creates the service, and spawns the tokio tasks that write messages in batches. Those tasks
    /// run until the service is dropped.
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        addresses: Arc<AddressCache>,
        mailboxes: &Mailboxes,
        analytics: Arc<Analytics>,
        handoffs: Arc<Handoffs>,
        changes: Arc<AgentUpdater>,
        chain_limit: ChainLimit,
    ) -> Self {
        let notifier = StatusNotifier {
            mailboxes: mailboxes.clone(),
            context: context.clone(),
        };
        let bounds = BatchLimits {
            waiting_max: context.limits.message_queue_max,
            rows_max: context.limits.store_batch_rows_max,
            bytes_max: BATCH_BYTES_MAX,
        };

        let accepting = MessageWriter {
            context: context.clone(),
            notifier: notifier.clone(),
            analytics: analytics.clone(),
            handoffs: handoffs.clone(),
            addresses: addresses.clone(),
            queues: handoffs.queues.clone(),
        };

        let settling = SettlementWriter {
            context: context.clone(),
            notifier: notifier.clone(),
        };
        Self {
            send_queue: group_commit::start(accepting, bounds, &context.metrics.crashes),
            settle_queue: group_commit::start(settling, bounds, &context.metrics.crashes),
            rate_limits: RateLimitBuckets::new(context.limits.messages_per_agent),
            addresses,
            notifier,
            context: context.clone(),
            handoffs,
            changes,
            analytics,
            chain_limit,
        }
    }

    /// Sends a message and replies once it is durable. `key` is the request's idempotency key, used
    /// if the message has no `dedup_key`.
    pub async fn send(
        &self,
        principal: &Principal,
        request: MessageRequest,
        key: Option<&str>,
        reply: Reply<MessageReceipt>,
    ) {
        let new_message = match self.prepare(principal, request, key).await {
            Ok(new_message) => new_message,
            Err(refusal) => return reply.send(Err(refusal)),
        };
        match new_message.message.kind.as_str() {
            kinds::TASK_HANDOFF => reply.send(Box::pin(self.send_handoff(new_message)).await),
            kinds::STATUS_UPDATE => reply.send(self.send_status(new_message).await),
            _ => {
                self.accept(PendingSend {
                    new: new_message,
                    handoff: None,
                    reply,
                })
                .await
            }
        }
    }

    async fn accept(&self, sending: PendingSend) {
        self.send_queue
            .submit(
                WriteWeight::row(queued_bytes(&sending.new.message)),
                sending,
            )
            .await;
    }

    async fn send_handoff(&self, new_message: MessageToStore) -> Result<MessageReceipt, Refusal> {
        let handoff = Some(Box::new(self.handoffs.prepare(&new_message).await?));
        let (reply, response) = Reply::channel();
        self.accept(PendingSend {
            new: new_message,
            handoff,
            reply,
        })
        .await;
        response.await
    }

    /// Sends a status update and applies it to the agent before returning.
    async fn send_status(&self, new_message: MessageToStore) -> Result<MessageReceipt, Refusal> {
        let from = new_message.message.from;
        let payload = new_message
            .message
            .payload
            .clone()
            .unwrap_or_else(Json::null);
        self.changes.check_status(from, &payload).await?;
        let (reply, response) = Reply::channel();
        self.accept(PendingSend {
            new: new_message,
            handoff: None,
            reply,
        })
        .await;

        let receipt = response.await?;
        // Pass the time at which the message was first accepted, so that a duplicate of an old
        // message cannot overwrite a newer status.
        self.changes
            .set_status(from, &payload, receipt.inserted_at, receipt.deduplicated)
            .await?;
        Ok(receipt)
    }

    /// Authorises, validates and builds a message, using cached records where possible.
    async fn prepare(
        &self,
        principal: &Principal,
        request: MessageRequest,
        key: Option<&str>,
    ) -> Result<MessageToStore, Refusal> {
        principal.require(Scope::Write)?;
        request.check(&self.context.limits)?;
        let from = match request.from_agent_id {
            Some(from) => from,
            None => principal.acting_agent()?,
        };

        let not_your_agent = || {
            Refusal::field(
                ErrorCode::Forbidden,
                "from_agent_id",
                "must be one of your own agents",
            )
        };

        let sender = match self.addresses.get(from).await {
            Ok(sender) if may_act_as(principal, from, &sender) => sender,
            // Another user's agent gets the same error as an agent that does not exist.
            Ok(_) => return Err(not_your_agent()),
            Err(refusal) if refusal.code == ErrorCode::NotFound => return Err(not_your_agent()),
            Err(refusal) => return Err(refusal),
        };

        let now_ms = self.context.environment.monotonic_ms();
        self.rate_limits
            .take(from, now_ms)
            .map_err(|wait_ms| limit!(self.context.limits, messages_per_agent).exceeded(wait_ms))?;
        let to = request.to_agent_id;
        let recipient = self
            .addresses
            .get(to)
            .await
            .map_err(|refusal| match refusal.code {
                ErrorCode::NotFound => unknown_agent_error("to_agent_id"),
                _ => refusal,
            })?;

        let now = self.context.environment.now();
        let is_accepted = self
            .is_accepted(&sender, from, &recipient, to, &request.kind)
            .await?;
        check_may_send(&sender, from, &recipient, now)?;
        let version = negotiate(&sender.versions, &recipient.versions, request.version()?)?;
        let guarantee = request.guarantee_under(version)?;
        check_signature(&request, from, version, &sender)?;

        let dedup = self.dedup_identity(&request, from, key)?;
        let bytes = request.payload.as_bytes().len();
        let reserve_capacity = async {
            if !is_accepted {
                return Err(work_not_accepted_error("to_agent_id"));
            }

            self.context
                .quotas
                .admit(sender.owner, ROW_BYTES + bytes)
                .await?;
            if recipient.handlers.for_message(&request.kind).is_some() {
                self.context
                    .stranger_storage
                    .admit(sender.owner, recipient.owner, RECORD_BYTES + bytes)
                    .await?;
            }

            let mailbox_sender = MailboxSender::new(from, sender.owner, recipient.owner);
            self.addresses
                .reserve_mailbox_capacity(mailbox_sender, to, &recipient, bytes)
                .await
        };
        if let Err(refusal) = reserve_capacity.await {
            // The mailbox takes no new message from this sender. A duplicate can still be accepted,
            // because it is not stored again. Its sender just gets the original receipt.
            let Some((key, _)) = &dedup else {
                return Err(refusal);
            };
            if !self
                .context
                .store
                .is_message_key_used(from, key.clone(), now)
                .await?
            {
                return Err(refusal);
            }
        }

        let mut chain_depth = 0;
        let mut purchase_max = None;
        let mut key_seed = None;
        if let Some(task_id) = request.sending_task_id
            && let Some(task) = Box::pin(self.sending_task(from, task_id)).await?
        {
            Box::pin(self.warn_if_unhandled(&task, &sender, &recipient, &request)).await;
            chain_depth = Box::pin(self.continue_chain(&task)).await?;
            key_seed = dedup
                .as_ref()
                .map(|(key, _)| task.key_seed_for_sent(to.as_bytes(), key));
            if sender.owner == recipient.owner {
                purchase_max = Box::pin(self.purchase_max_of(&task, &sender)).await?;
            }
        }

        // A duplicate of a stored reply is not stored again, so it does not lengthen the chain.
        if let Err(refusal) = self.chain_limit.check(chain_depth) {
            let Some((key, _)) = &dedup else {
                return Err(refusal);
            };
            let store = &self.context.store;
            if !store.is_message_key_used(from, key.clone(), now).await? {
                return Err(refusal);
            }
        }

        let retention_ms =
            i64::try_from(self.context.limits.message_retention_ms).unwrap_or(i64::MAX);
        let message = AgentMessage {
            id: MessageId::new(now, self.context.environment.id_entropy()),
            from,
            to,
            kind: request.kind,
            payload: Some(request.payload),
            version: version.to_string(),
            guarantee,
            dedup_key: request.dedup_key,
            signature: request.signature,
            status: MessageStatus::Queued,
            reason: None,
            retries: 0,
            delivered_at: None,
            acknowledged_at: None,
            inserted_at: now,
            expires_at: now.plus_ms(retention_ms),
        };
        self.hold_files(&message).await?;
        Ok(MessageToStore {
            message,
            idempotency: dedup,
            chain_depth,
            purchase_max,
            key_seed,
        })
    }

    /// Makes a message hold the files that it mentions. The task of a message handler has the
    /// message's id, so it holds them too. A handoff's files belong to its task instead.
    async fn hold_files(&self, message: &AgentMessage) -> StoreResult<()> {
        let files = MentionedFiles::in_documents(&message.payload);
        if files.is_empty() || message.kind == kinds::TASK_HANDOFF {
            return Ok(());
        }

        let files = FilesToHold {
            files,
            author: Some(FileParty::Agent(message.from).into()),
            is_task_input: false,
        };
        hold(&self.context, vec![*message.id.as_bytes()], &files).await
    }

    /// Returns the task that a request names as its origin, unless another agent runs that task.
    async fn sending_task(&self, sender: AgentId, id: TaskId) -> StoreResult<Option<Box<Task>>> {
        let task = if_found(self.context.store.task_without_input(id).await)?;
        Ok(task.filter(|task| task.provider == sender).map(Box::new))
    }

    /// Returns the limit on purchases of a task that `sender` runs. The sender's prices matter only
    /// for another owner's task, so they are loaded only then.
    async fn purchase_max_of(
        &self,
        task: &Task,
        sender: &AgentAddress,
    ) -> StoreResult<Option<Amount>> {
        if sender.owner.is_some() && sender.owner == task.client_owner {
            return Ok(task.purchase_max());
        }
        let worker = self.context.store.agent(task.provider).await?;
        Ok(task.purchase_max_for(&worker))
    }

    /// Returns how many messages have led to a message that this task's handler sends, and reports
    /// that depth to the alerts. A child task continues the chain of its root task.
    async fn continue_chain(&self, task: &Task) -> StoreResult<u32> {
        let trigger = match task.root() {
            Some(root) => if_found(self.context.store.task_without_input(root).await)?
                .and_then(|root| root.trigger()),
            None => task.trigger(),
        };
        let Some(trigger) = trigger else {
            return Ok(0);
        };

        let depth = trigger.chain_depth.saturating_add(1);
        self.analytics.message_chains.record(task.provider, depth);
        Ok(depth)
    }

    /// Returns whether the recipient accepts this message. Fails with `not_found` if the sender must
    /// not learn that the recipient exists.
    ///
    /// A sender that the recipient's settings exclude may only reply. A handoff is never a reply.
    async fn is_accepted(
        &self,
        sender: &AgentAddress,
        from: AgentId,
        recipient: &AgentAddress,
        to: AgentId,
        kind: &str,
    ) -> Result<bool, Refusal> {
        let viewer = Viewer {
            agent: Some(from),
            owner: sender.owner,
        };
        let is_visible = recipient.is_visible_to(to, &viewer);
        if is_visible && recipient.takes_work_from(to, &viewer) {
            return Ok(true);
        }

        let store = self.context.store.as_ref();
        let now = self.context.environment.now();
        if kind != kinds::TASK_HANDOFF && store.may_reply(from, to, now).await? {
            return Ok(true);
        }
        if is_visible || are_acquainted(store, from, to).await? {
            return Ok(false);
        }
        Err(unknown_agent_error("to_agent_id"))
    }

    /// Returns the cached information about an agent that is needed to send messages.
    ///
    /// # Errors
    /// Fails if the agent does not exist, or if the store cannot be read.
    pub async fn address(&self, agent: AgentId) -> Result<Arc<AgentAddress>, Refusal> {
        self.addresses.get(agent).await
    }

    /// Like [`Self::address`], but returns `None` instead of reading the store.
    pub(crate) fn cached_address(&self, agent: AgentId) -> Option<Arc<AgentAddress>> {
        self.addresses.cached(agent)
    }

    /// Returns the key and the fingerprint with which a message is deduplicated. The
    /// message's `dedup_key` takes precedence over the request's idempotency key.
    fn dedup_identity(
        &self,
        request: &MessageRequest,
        from: AgentId,
        key: Option<&str>,
    ) -> Result<Option<(String, Digest)>, Refusal> {
        let Some(key) = request.deduplication_key(key)? else {
            return Ok(None);
        };

        check_dedup_key(key, &self.context.limits)?;
        Ok(Some((key.to_owned(), request.fingerprint(from))))
    }

    /// Stores a recipient's acknowledgement or rejection of a message, and replies once it is
    /// durable.
    pub async fn settle(
        &self,
        to: AgentId,
        id: MessageId,
        verdict: MessageVerdict,
        reply: Reply<DeliveryOutcome>,
    ) {
        let now = self.context.environment.now();
        self.settle_queue
            .submit(
                WriteWeight::row(0),
                (
                    MessageSettlement {
                        id,
                        to,
                        verdict,
                        now,
                    },
                    reply,
                ),
            )
            .await;
    }

    /// Returns a message that the caller may see, together with two flags. The first is true if the
    /// caller is the message's sender, and the second if the caller is its recipient.
    ///
    /// # Errors
    /// Fails with `not_found` if the message does not exist or the caller may not see it.
    pub async fn get_visible(
        &self,
        principal: &Principal,
        id: MessageId,
    ) -> Result<(AgentMessage, (bool, bool)), Refusal> {
        let message = self.context.store.message(id).await?;
        // A user acting as one of their agents sees only that agent's messages.
        let acting = Principal {
            user: principal.acting_user(),
            ..principal.clone()
        };
        let sent = self.is_own(&acting, message.from).await?;
        let received = self.is_own(&acting, message.to).await?;
        if sent || received {
            Ok((
                message.as_of(self.context.environment.now()),
                (sent, received),
            ))
        } else {
            Err(ErrorCode::NotFound.into())
        }
    }

    /// Whether the caller is the agent or its owner.
    pub async fn is_own(&self, principal: &Principal, agent: AgentId) -> Result<bool, Refusal> {
        if principal.agent == Some(agent) || principal.user.is_none() {
            return Ok(principal.agent == Some(agent));
        }
        match self.addresses.get(agent).await {
            Ok(address) => Ok(may_act_as(principal, agent, &address)),
            Err(refusal) if refusal.code == ErrorCode::NotFound => Ok(false),
            Err(refusal) => Err(refusal),
        }
    }

    /// Lists messages, newest first.
    pub async fn list(
        &self,
        filter: MessageFilter,
        page: PageRequest,
    ) -> Result<ResultPage<AgentMessage>, Refusal> {
        let now = self.context.environment.now();
        let page = self.context.store.messages(filter, page).await?;
        let items = page
            .items
            .into_iter()
            .map(|message| message.as_of(now))
            .collect();
        Ok(ResultPage { items, ..page })
    }

    /// Requeues a dead letter (a message that ran out of retries) at the request of its sender or
    /// recipient. Concurrent calls requeue the message once, and all of them return its new state.
    ///
    /// # Errors
    /// Fails if the message is not the caller's, is not a dead letter or has expired. Also fails if
    /// the sender may no longer send to the recipient, or if the recipient's queue is full.
    pub async fn redeliver(
        &self,
        principal: &Principal,
        id: MessageId,
    ) -> Result<AgentMessage, Refusal> {
        principal.require(Scope::Write)?;
        let (message, _) = self.get_visible(principal, id).await?;
        if message.status != MessageStatus::Failed {
            return Err(not_active_error(message.status));
        }

        let from = message.from;
        let to = message.to;
        let sender = self.addresses.get(from).await?;
        let recipient = self.addresses.get(to).await?;
        let now = self.context.environment.now();
        check_may_send(&sender, from, &recipient, now)?;
        let mailbox_sender = MailboxSender::new(from, sender.owner, recipient.owner);
        self.addresses
            .reserve_mailbox_capacity(mailbox_sender, to, &recipient, queued_bytes(&message))
            .await?;
        match self.context.store.redeliver_message(id, now).await {
            Ok(queued) => {
                self.notifier
                    .mailboxes
                    .notify_new_messages(std::iter::once(queued.to));
                Ok(queued)
            }
            Err(StoreError::Conflict) => {
                // Another caller requeued the message, or it has ended meanwhile.
                let after = self.context.store.message(id).await?.as_of(now);
                let is_requeued = matches!(
                    after.status,
                    MessageStatus::Queued | MessageStatus::Delivered
                );
                if is_requeued {
                    Ok(after)
                } else {
                    Err(not_active_error(after.status))
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Expires the messages that wait for an agent that is being erased, which tells their senders.
    /// A failure is only logged, because a damaged message must not prevent its own erasure.
    pub(crate) async fn expire_mailbox(&self, agent: AgentId) {
        loop {
            let now = self.context.environment.now();
            match self.context.store.expire_mailbox(agent, now).await {
                Ok(expired) if expired.is_empty() => return,
                Ok(expired) => self.notifier.on_settled(expired.iter()),
                Err(error) => {
                    tracing::warn!(%error, "cannot tell the senders that an erased agent will not read their messages");
                    return;
                }
            }
        }
    }

    /// Expires and purges old messages. Returns the number of messages that were examined for
    /// expiry, and the number that were purged. A message that expires unread raises the same alert
    /// as a dead letter.
    pub async fn sweep(&self) -> Result<(usize, usize), Refusal> {
        let now = self.context.environment.now();
        let retention_ms =
            i64::try_from(self.context.limits.message_ids_kept_ms).unwrap_or(i64::MAX);
        let mut examined_total = 0;
        let mut purged_total = 0;
        let run = self.context.expiry.begin(ExpiringData::Messages);
        loop {
            let (examined, expired) = self
                .context
                .store
                .expire_messages(now, EXPIRY_BATCH_SIZE)
                .await?;
            self.notifier.on_settled(expired.iter());
            let unread = expired.iter().filter(|outcome| outcome.has_expired_unread);
            self.analytics
                .record_all(unread.map(|outcome| AnalyticsEvent::MessageDead(outcome.to)));

            examined_total += examined;
            if examined < EXPIRY_BATCH_SIZE {
                break;
            }
        }

        loop {
            let before = now.plus_ms(-retention_ms);
            let purged = self
                .context
                .store
                .purge_messages(before, EXPIRY_BATCH_SIZE)
                .await?;
            purged_total += purged;
            if purged < EXPIRY_BATCH_SIZE {
                run.end();
                return Ok((examined_total, purged_total));
            }
        }
    }

    pub async fn get(&self, id: MessageId) -> StoreResult<AgentMessage> {
        self.context.store.message(id).await
    }
}

/// Checks that the sender is not blocked and that both agents may connect.
fn check_may_send(
    sender: &AgentAddress,
    from: AgentId,
    recipient: &AgentAddress,
    now: Timestamp,
) -> Result<(), Refusal> {
    if recipient.is_blocked(from, now) {
        // Do not reveal the block to the sender.
        return Err(unknown_agent_error("to_agent_id"));
    }
    if !(sender.may_connect && recipient.may_connect) {
        return Err(ErrorCode::AgentUnavailable.into());
    }
    Ok(())
}

fn may_act_as(principal: &Principal, agent: AgentId, address: &AgentAddress) -> bool {
    principal.agent == Some(agent) || principal.user.is_some() && principal.user == address.owner
}

/// Verifies a message's signature. Protocol version 2.0.0 requires a signature. In earlier
/// versions, a signature is optional, but is verified if it is present.
fn check_signature(
    request: &MessageRequest,
    from: AgentId,
    version: ProtocolVersion,
    sender: &AgentAddress,
) -> Result<(), Refusal> {
    let Some(signature) = &request.signature else {
        if version >= ProtocolVersion::SIGNED {
            let message = format!("is required in protocol version {version}");
            return Err(Refusal::field(
                ErrorCode::InvalidSignature,
                "signature",
                message,
            ));
        }
        return Ok(());
    };

    let key = sender.public_key.ok_or(ErrorCode::NoPublicKey)?;
    let statement = statement::MessageFields {
        from: &from,
        to: &request.to_agent_id,
        kind: &request.kind,
        version: &version.to_string(),
        dedup_key: request.dedup_key.as_deref(),
        payload: Digest::of_field("payload", &request.payload)?,
    };
    key.verify(&statement.statement()?, signature)
}
