//! Messages between agents: authorisation, sending, settling, queries, expiry and status
//! notifications.
//!
//! [`mailbox`] delivers and retries them. [`crate::agents::addresses`] caches senders and
//! recipients.

mod accepting;
pub mod mailbox;

use std::sync::Arc;

use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::protocol_version::{Table, Version, negotiate};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limit;
use muster_protocol::messages::message::{
    Guarantee, Message, MessageRequest, MessageStatus, Receipt, Settled, Verdict, check_key, kinds,
};
use muster_protocol::signing::statement::{self, Digest};
use muster_protocol::wire::topic::{event, messages_topic};

use self::accepting::{Accepting, Sending};
use self::mailbox::Mailboxes;
use crate::agents::addresses::{Address, Addresses};
use crate::agents::changes::AgentChanges;
use crate::agents::counterpart::{are_acquainted, takes_no_work, unknown};
use crate::context::Context;
use crate::context::expiry_backlog::Expiry;
use crate::ports::store::storage::ROW_BYTES;
use crate::ports::store::{
    MessageFilter, NewMessage, Outcome, Page, PageRequest, Settle, StoreError, StoreResult,
    queued_bytes,
};
use crate::reports::analytics::Analytics;
use crate::runtime::group_commit::{self, Bounds, Commit, Queue, Weight};
use crate::runtime::rate_limits::Buckets;
use crate::runtime::reply::Reply;
use crate::tasks::handoffs::Handoffs;

pub struct Messages {
    context: Arc<Context>,
    /// Cache of sender and recipient records.
    addresses: Arc<Addresses>,
    telling: StatusNotifier,
    versions: Table,
    buckets: Buckets<AgentId>,
    accepting: Queue<Sending>,
    settling: Queue<(Settle, Reply<Outcome>)>,
    handoffs: Arc<Handoffs>,
    changes: Arc<AgentChanges>,
}

/// Reports status changes to senders and to recipients' mailboxes.
#[derive(Clone)]
pub(crate) struct StatusNotifier {
    pub context: Arc<Context>,
    pub mailboxes: Mailboxes,
}

impl StatusNotifier {
    /// Publishes a message's status to its sender.
    pub fn sender(&self, outcome: &Outcome) {
        let topic = messages_topic(outcome.from);
        // Publish only if the sender has joined on some node.
        if self.mailboxes.is_joined(outcome.from)
            || !self.context.pubsub.wanted_by(&topic).is_empty()
        {
            self.context
                .pubsub
                .publish(&topic, event::MESSAGE_STATUS, status_of(outcome));
        }
    }

    /// Stops delivery of settled messages, and notifies the senders of those newly settled.
    fn settled<'a>(&self, outcomes: impl Iterator<Item = &'a Outcome> + Clone) {
        self.mailboxes
            .settled(outcomes.clone().map(|outcome| (outcome.to, outcome.id)));
        outcomes
            .filter(|outcome| outcome.is_new)
            .for_each(|outcome| self.sender(outcome));
    }
}

/// The payload of a message status event or reply.
#[must_use]
pub fn status_of(outcome: &Outcome) -> Json {
    Json::of(&Settled {
        id: outcome.id,
        status: outcome.status,
        reason: outcome.reason.as_deref(),
        retry_count: outcome.retries,
    })
}

struct Settling {
    context: Arc<Context>,
    telling: StatusNotifier,
}

impl Commit for Settling {
    const NAME: &'static str = "message_settler";
    type Write = (Settle, Reply<Outcome>);

    async fn commit(&self, batch: Vec<Self::Write>) {
        let (all, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let wanted: Vec<MessageStatus> = all.iter().map(|settle| settle.verdict.status()).collect();
        let settled = match self.context.store.settle_messages(all).await {
            Ok(settled) => settled,
            Err(error) => return Reply::refuse_all(replies, &error.into()),
        };

        // Before replying, so that a message is never pushed after its settlement is confirmed.
        self.telling.settled(settled.iter().flatten());
        for ((reply, wanted), settled) in replies.into_iter().zip(wanted).zip(settled) {
            reply.send(match settled {
                // Repeating the same verdict succeeds.
                Ok(outcome) if outcome.status == wanted => Ok(outcome),
                Ok(outcome) => Err(not_active(outcome.status)),
                Err(error) => Err(error.into()),
            });
        }
    }
}

fn not_active(status: MessageStatus) -> Refusal {
    Refusal::wrong_status(ErrorCode::MessageNotActive, status.as_str())
}

/// Messages expired or purged per transaction.
const SWEPT_AT_ONCE: usize = 1_000;
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

impl Messages {
    /// Spawns the batching tasks, which run until this is dropped.
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        addresses: Arc<Addresses>,
        mailboxes: &Mailboxes,
        analytics: Arc<Analytics>,
        versions: &Table,
        handoffs: Arc<Handoffs>,
        changes: Arc<AgentChanges>,
    ) -> Self {
        let telling = StatusNotifier {
            mailboxes: mailboxes.clone(),
            context: context.clone(),
        };
        let bounds = Bounds {
            waiting_max: context.limits.message_queue_max,
            rows_max: context.limits.store_batch_rows_max,
            bytes_max: BATCH_BYTES_MAX,
        };

        let accepting = Accepting {
            context: context.clone(),
            telling: telling.clone(),
            analytics,
            versions: versions.clone(),
            handoffs: handoffs.clone(),
            addresses: addresses.clone(),
            queues: handoffs.queues.clone(),
        };

        let settling = Settling {
            context: context.clone(),
            telling: telling.clone(),
        };
        Self {
            accepting: group_commit::start(accepting, bounds, &context.metrics),
            settling: group_commit::start(settling, bounds, &context.metrics),
            buckets: Buckets::new(context.limits.messages_per_agent),
            addresses,
            telling,
            context: context.clone(),
            versions: versions.clone(),
            handoffs,
            changes,
        }
    }

    /// Sends a message and replies once it is durable. `key` is the request's idempotency key, used
    /// if the message has no `dedup_key`.
    pub async fn send(
        &self,
        principal: &Principal,
        request: MessageRequest,
        key: Option<&str>,
        reply: Reply<Receipt>,
    ) {
        let new = match self.prepare(principal, request, key).await {
            Ok(new) => new,
            Err(refusal) => return reply.send(Err(refusal)),
        };
        match new.message.kind.as_str() {
            kinds::TASK_HANDOFF => reply.send(Box::pin(self.send_handoff(new)).await),
            kinds::STATUS_UPDATE => reply.send(self.send_status(new).await),
            _ => {
                self.accept(Sending {
                    new,
                    handoff: None,
                    reply,
                })
                .await
            }
        }
    }

    async fn accept(&self, sending: Sending) {
        self.accepting
            .submit(Weight::row(queued_bytes(&sending.new.message)), sending)
            .await;
    }

    async fn send_handoff(&self, new: NewMessage) -> Result<Receipt, Refusal> {
        let handoff = Some(Box::new(self.handoffs.prepare(&new).await?));
        let (reply, answer) = Reply::channel();
        self.accept(Sending {
            new,
            handoff,
            reply,
        })
        .await;
        answer.await
    }

    /// Sends a status update and applies it to the agent before returning.
    async fn send_status(&self, new: NewMessage) -> Result<Receipt, Refusal> {
        let from = new.message.from;
        let payload = new.message.payload.clone().unwrap_or_else(Json::null);
        self.changes.check_status(from, &payload).await?;
        let (reply, answer) = Reply::channel();
        self.accept(Sending {
            new,
            handoff: None,
            reply,
        })
        .await;

        let receipt = answer.await?;
        // Uses the original send time, so that a duplicate cannot restore an old status.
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
    ) -> Result<NewMessage, Refusal> {
        principal.require(Scope::Write)?;
        request.check(&self.context.limits)?;
        let from = match request.from_agent_id {
            Some(from) => from,
            None => principal.acting_agent()?,
        };

        let foreign = || {
            Refusal::field(
                ErrorCode::Forbidden,
                "from_agent_id",
                "must be one of your own agents",
            )
        };

        let sender = match self.addresses.of(from).await {
            Ok(sender) if speaks_for(principal, from, &sender) => sender,
            // Somebody else's agent and one that does not exist give the same answer.
            Ok(_) => return Err(foreign()),
            Err(refusal) if refusal.code == ErrorCode::NotFound => return Err(foreign()),
            Err(refusal) => return Err(refusal),
        };

        let now_ms = self.context.environment.monotonic_ms();
        self.buckets
            .take(from, now_ms)
            .map_err(|wait_ms| limit!(self.context.limits, messages_per_agent).exceeded(wait_ms))?;
        let to = request.to_agent_id;
        let recipient = self
            .addresses
            .of(to)
            .await
            .map_err(|refusal| match refusal.code {
                ErrorCode::NotFound => unknown("to_agent_id"),
                _ => refusal,
            })?;

        let now = self.context.environment.now();
        self.check_audience(&sender, from, &recipient, to, &request.kind)
            .await?;
        may_send(&sender, from, &recipient, now)?;
        let yours = &sender.versions;
        let theirs = &recipient.versions;
        let asked = request.version()?;
        let version = negotiate(yours, theirs, asked, now, &self.versions)?.version;
        let guarantee = request.guarantee_under(version)?;
        check_signature(&request, from, version, &sender)?;

        let once = self.once(&request, from, guarantee, key)?;
        let bytes = request.payload.as_bytes().len();
        let placed = async {
            self.context
                .quotas
                .admit(sender.owner, ROW_BYTES + bytes)
                .await?;
            self.addresses.take_place(from, to, &recipient, bytes).await
        };
        if let Err(refusal) = placed.await {
            // A duplicate needs no room: its sender gets the original receipt.
            let Some((key, _)) = &once else {
                return Err(refusal);
            };
            if !self.context.store.is_known(from, key.clone(), now).await? {
                return Err(refusal);
            }
        }

        let kept_ms = i64::try_from(self.context.limits.message_retention_ms).unwrap_or(i64::MAX);
        let message = Message {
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
            expires_at: now.plus_ms(kept_ms),
        };
        Ok(NewMessage { message, once })
    }

    /// Checks that the recipient is visible to the sender and accepts this message. Replies and
    /// messages between a task's parties are allowed regardless of audience; handoffs are not.
    async fn check_audience(
        &self,
        sender: &Address,
        from: AgentId,
        recipient: &Address,
        to: AgentId,
        kind: &str,
    ) -> Result<(), Refusal> {
        let viewer = Viewer {
            agent: Some(from),
            owner: sender.owner,
        };
        let is_there = recipient.is_visible_to(to, &viewer);
        if is_there && recipient.takes_work_from(to, &viewer) {
            return Ok(());
        }

        let is_acquainted = are_acquainted(self.context.store.as_ref(), from, to).await?;
        match (is_there || is_acquainted, kind) {
            (false, _) => Err(unknown("to_agent_id")),
            (true, kinds::TASK_HANDOFF) => Err(takes_no_work("to_agent_id")),
            (true, _) if is_acquainted => Ok(()),
            (true, _) => Err(takes_no_work("to_agent_id")),
        }
    }

    /// An agent's cached messaging record.
    ///
    /// # Errors
    /// `not_found`, or the store cannot be read.
    pub async fn address(&self, agent: AgentId) -> Result<Arc<Address>, Refusal> {
        self.addresses.of(agent).await
    }

    /// Key and fingerprint for deduplicating an exactly-once message. Its own key overrides the
    /// request's.
    fn once(
        &self,
        request: &MessageRequest,
        from: AgentId,
        guarantee: Guarantee,
        key: Option<&str>,
    ) -> Result<Option<(String, Digest)>, Refusal> {
        let Some(key) = request
            .dedup_key
            .as_deref()
            .or(key)
            .filter(|_| guarantee == Guarantee::ExactlyOnce)
        else {
            return Ok(None);
        };
        check_key(key, &self.context.limits)?;
        Ok(Some((key.to_owned(), request.fingerprint(from))))
    }

    /// Stores a recipient's verdict on a message and replies once it is durable.
    pub async fn settle(
        &self,
        to: AgentId,
        id: MessageId,
        verdict: Verdict,
        reply: Reply<Outcome>,
    ) {
        let now = self.context.environment.now();
        self.settling
            .submit(
                Weight::row(0),
                (
                    Settle {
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

    /// Returns a message that the caller may see, with `(is_sender, is_recipient)`.
    ///
    /// # Errors
    /// `not_found`: there is no such message for this caller.
    pub async fn visible(
        &self,
        principal: &Principal,
        id: MessageId,
    ) -> Result<(Message, (bool, bool)), Refusal> {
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
        match self.addresses.of(agent).await {
            Ok(address) => Ok(speaks_for(principal, agent, &address)),
            Err(refusal) if refusal.code == ErrorCode::NotFound => Ok(false),
            Err(refusal) => Err(refusal),
        }
    }

    /// Messages, newest first.
    pub async fn list(
        &self,
        filter: MessageFilter,
        page: PageRequest,
    ) -> Result<Page<Message>, Refusal> {
        let now = self.context.environment.now();
        let page = self.context.store.messages(filter, page).await?;
        let items = page
            .items
            .into_iter()
            .map(|message| message.as_of(now))
            .collect();
        Ok(Page { items, ..page })
    }

    /// Requeues a dead letter at either party's request, if it could be sent now. Concurrent calls
    /// requeue it once, and all return its resulting state.
    ///
    /// # Errors
    /// The message is not the caller's, is not a dead letter, or has expired; its sender may no
    /// longer send to the recipient; the recipient's queue is full.
    pub async fn redeliver(
        &self,
        principal: &Principal,
        id: MessageId,
    ) -> Result<Message, Refusal> {
        principal.require(Scope::Write)?;
        let (message, _) = self.visible(principal, id).await?;
        if message.status != MessageStatus::Failed {
            return Err(not_active(message.status));
        }

        let from = message.from;
        let to = message.to;
        let sender = self.addresses.of(from).await?;
        let recipient = self.addresses.of(to).await?;
        let now = self.context.environment.now();
        may_send(&sender, from, &recipient, now)?;
        self.addresses
            .take_place(from, to, &recipient, queued_bytes(&message))
            .await?;
        match self.context.store.redeliver_message(id, now).await {
            Ok(queued) => {
                self.telling.mailboxes.news(std::iter::once(queued.to));
                Ok(queued)
            }
            Err(StoreError::Conflict) => {
                // Another caller requeued the message, or it has ended meanwhile.
                let after = self.context.store.message(id).await?.as_of(now);
                let is_again = matches!(
                    after.status,
                    MessageStatus::Queued | MessageStatus::Delivered
                );
                if is_again {
                    Ok(after)
                } else {
                    Err(not_active(after.status))
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Expires and purges old messages. Returns both counts, in that order.
    pub async fn sweep(&self) -> Result<(usize, usize), Refusal> {
        let now = self.context.environment.now();
        let kept_ms = i64::try_from(self.context.limits.message_ids_kept_ms).unwrap_or(i64::MAX);
        let mut ended = 0;
        let mut forgotten = 0;
        let run = self.context.expiry.begin(Expiry::Messages);
        loop {
            let (looked, expired) = self
                .context
                .store
                .expire_messages(now, SWEPT_AT_ONCE)
                .await?;
            self.telling.settled(expired.iter());
            ended += looked;
            if looked < SWEPT_AT_ONCE {
                break;
            }
        }

        loop {
            let before = now.plus_ms(-kept_ms);
            let gone = self
                .context
                .store
                .purge_messages(before, SWEPT_AT_ONCE)
                .await?;
            forgotten += gone;
            if gone < SWEPT_AT_ONCE {
                run.end();
                return Ok((ended, forgotten));
            }
        }
    }

    pub async fn get(&self, id: MessageId) -> StoreResult<Message> {
        self.context.store.message(id).await
    }
}

/// Checks that the sender is not blocked and that both agents may connect.
fn may_send(
    sender: &Address,
    from: AgentId,
    recipient: &Address,
    now: Timestamp,
) -> Result<(), Refusal> {
    if recipient.is_blocked(from, now) {
        // Do not reveal the block to the sender.
        return Err(unknown("to_agent_id"));
    }
    if !(sender.may_connect && recipient.may_connect) {
        return Err(ErrorCode::AgentUnavailable.into());
    }
    Ok(())
}

fn speaks_for(principal: &Principal, agent: AgentId, address: &Address) -> bool {
    principal.agent == Some(agent) || principal.user.is_some() && principal.user == address.owner
}

/// Version 2.0.0 requires a signature. Under earlier versions it is optional, but verified if
/// present.
fn check_signature(
    request: &MessageRequest,
    from: AgentId,
    version: Version,
    sender: &Address,
) -> Result<(), Refusal> {
    let Some(signature) = &request.signature else {
        if version >= Version::SIGNED {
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
    let statement = statement::Message {
        from: &from,
        to: &request.to_agent_id,
        kind: &request.kind,
        version: &version.to_string(),
        dedup_key: request.dedup_key.as_deref(),
        payload: Digest::of_field("payload", &request.payload)?,
    };
    key.verify(&statement.statement()?, signature)
}
