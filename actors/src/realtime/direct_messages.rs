//! Sends direct messages, for both WebSocket and REST clients.
//!
//! A direct message goes to the recipient's open connections at once, and is normally not stored.
//! It is stored if the recipient is an agent whose `on:direct` handler accepts peers, or if one agent
//! writes to another agent that is not connected. An agent's message is stored in the recipient's
//! mailbox. The message of any other peer is stored as a task for the handler `on:direct:peers`.
//!
//! A peer with a token was admitted by the app's owner, who also owns the app's agents. An anonymous
//! peer is a stranger, so its message to an agent is held back until the agent's settings are known.
//! A message with an idempotency key is held back until the key is stored.
//!
//! An agent's *address* is its cached record, which lists its handlers.

use std::collections::HashMap;
use std::sync::{Arc, Once};

use muster_platform::reply::Reply;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::{Hash, derive_id, hash};
use muster_protocol::base::ids::{AgentId, AppId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::text::hex;
use muster_protocol::messages::message::MessageRequest;
use muster_protocol::realtime::app::{AppPermission, KeyKind};
use muster_protocol::realtime::bridge::{DIRECT_MESSAGE_TYPE, agent_of};
use muster_protocol::realtime::frame;
use muster_protocol::realtime::grant::Grant;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::peer_messages::{PeerMessageTask, SendingPeer, storage_owner_of_peers};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::questions::fingerprint;
use muster_store::if_found;
use muster_store::types::RECORD_BYTES;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::oneshot;

use super::directory::PeerDirectory;
use super::held_back::HeldBackMessage;
use super::publishing::PeerMessage;
use super::usage::AppMeter;
use crate::agents::addresses::AgentAddress;
use crate::queues::Submission;
use crate::runtime::span;
use crate::services::Core;

/// How many messages from one sender to one recipient may wait for the store.
const WAITING_PER_SENDER_MAX: usize = 200;
/// How many messages of one app may wait for the store on this node.
const WAITING_PER_APP_MAX: usize = 2_000;
/// The newest version of the message protocol that needs no signature.
const UNSIGNED_VERSION: &str = "1.1.0";

/// A request to send a direct message.
#[derive(Clone, Copy)]
pub struct DirectRequest<'a> {
    pub grant: &'a Grant,
    /// The sender's credential, if the sender is an agent.
    pub agent: Option<&'a Principal>,
    /// The recipient's peer id.
    pub to: &'a str,
    pub message: PeerMessage<'a>,
    /// The `requestId` that the recipient's connections see, as JSON.
    pub request_id: Option<&'a str>,
    /// The idempotency key, as JSON.
    pub idempotency_key: Option<&'a str>,
    /// See [`MessageRequest::sending_task_id`].
    pub sending_task: Option<TaskId>,
}

impl DirectRequest<'_> {
    fn is_anonymous(&self) -> bool {
        self.agent.is_none() && self.grant.key.kind == KeyKind::Publishable
    }

    /// Whether the message reaches no connection before the store has been asked.
    fn is_held_back(&self, meter: &AppMeter) -> bool {
        let is_from_stranger = self.is_anonymous() && recipient_of(meter, self.to).is_some();
        is_from_stranger || self.idempotency_key.is_some()
    }

    fn to_held_back(self) -> HeldBackMessage {
        let key_hash = |key| hash(&[self.to, self.message.from, key].map(str::as_bytes));
        HeldBackMessage {
            app: self.grant.key.app,
            to: self.to.to_owned(),
            encoded: self.encode(),
            key: self.idempotency_key.map(key_hash),
            data_fingerprint: fingerprint(self.message.data),
        }
    }

    /// Encodes the message for the recipient's connections.
    fn encode(&self) -> Json {
        let encoded = self.message.encode(None);
        match self.request_id {
            Some(request_id) => frame::with_request_id(&encoded, request_id),
            None => encoded,
        }
    }
}

/// Returns the agent that has this peer id, if the app has agents.
fn recipient_of(meter: &AppMeter, to: &str) -> Option<AgentId> {
    agent_of(to).filter(|_| meter.is_bound())
}

/// A direct message to an agent, which may have to be stored.
struct MessageToAgent {
    app: AppId,
    sender: SendingPeer,
    sending_agent: Option<Principal>,
    sending_task: Option<TaskId>,
    recipient: AgentId,
    payload: Json,
    key: Option<Hash>,
}

impl MessageToAgent {
    fn new(request: DirectRequest<'_>, recipient: AgentId) -> Self {
        #[derive(Serialize)]
        struct Payload<'a> {
            data: &'a Json,
        }

        let PeerMessage {
            from,
            metadata,
            data,
            ..
        } = request.message;
        let sender = SendingPeer {
            peer_id: from.to_owned(),
            peer_metadata: metadata.cloned(),
            anonymous: request.is_anonymous(),
        };
        let key = request.idempotency_key.map(|key| {
            hash(&[
                b"direct",
                recipient.as_bytes(),
                from.as_bytes(),
                key.as_bytes(),
            ])
        });

        Self {
            app: request.grant.key.app,
            sender,
            sending_agent: request.agent.cloned(),
            sending_task: request.sending_task,
            recipient,
            payload: Json::from_value(&Payload { data }),
            key,
        }
    }
}

/// One app's messages that wait for the store.
#[derive(Default)]
struct WaitingInApp {
    count: usize,
    /// The key is [`SendingPeer::quota_key`], or a hash of both peer ids if the recipient is not an agent.
    senders: HashMap<[u8; 16], WaitingFromSender>,
}

/// The messages from one sender to one recipient that wait for the store. They are stored one at a time,
/// so that they keep their order, and so that each sees the exact number of the sender's open tasks.
#[derive(Default)]
struct WaitingFromSender {
    count: usize,
    /// Closes when the latest message has been stored or rejected.
    latest_finished: Option<oneshot::Receiver<()>>,
}

type WaitingMessages = Arc<Mutex<HashMap<AppId, WaitingInApp>>>;

/// A message's place among the waiting messages. Dropping it lets the sender's next message go on.
struct WaitingPlace {
    waiting: WaitingMessages,
    app: AppId,
    sender: [u8; 16],
    previous_finished: Option<oneshot::Receiver<()>>,
    _finished: oneshot::Sender<()>,
}

impl WaitingPlace {
    /// Returns `None` if the app or the sender has too many waiting messages.
    fn take(waiting: &WaitingMessages, app: AppId, sender: [u8; 16]) -> Option<Self> {
        let mut apps = waiting.lock();
        let in_app = apps.entry(app).or_default();
        if in_app.count >= WAITING_PER_APP_MAX {
            return None;
        }
        let from_sender = in_app.senders.entry(sender).or_default();
        if from_sender.count >= WAITING_PER_SENDER_MAX {
            return None;
        }

        in_app.count += 1;
        from_sender.count += 1;
        let (finished, receiver) = oneshot::channel();
        Some(Self {
            waiting: waiting.clone(),
            app,
            sender,
            previous_finished: from_sender.latest_finished.replace(receiver),
            _finished: finished,
        })
    }

    async fn wait_for_turn(&mut self) {
        if let Some(previous_finished) = self.previous_finished.take() {
            // The channel carries no value. It only closes.
            let _ = previous_finished.await;
        }
    }
}

impl Drop for WaitingPlace {
    fn drop(&mut self) {
        let mut apps = self.waiting.lock();
        let Some(in_app) = apps.get_mut(&self.app) else {
            return;
        };

        if let Some(from_sender) = in_app.senders.get_mut(&self.sender) {
            from_sender.count -= 1;
            if from_sender.count == 0 {
                in_app.senders.remove(&self.sender);
            }
        }

        in_app.count -= 1;
        if in_app.count == 0 {
            apps.remove(&self.app);
        }
    }
}

pub struct DirectMessages {
    core: Arc<Core>,
    directory: Arc<PeerDirectory>,
    waiting: WaitingMessages,
}

impl DirectMessages {
    pub(super) fn new(core: Arc<Core>, directory: Arc<PeerDirectory>) -> Self {
        Self {
            core,
            directory,
            waiting: Arc::default(),
        }
    }

    /// Sends a message for a caller that has no WebSocket, and waits for the result.
    pub async fn send_and_wait(
        &self,
        meter: &Arc<AppMeter>,
        request: DirectRequest<'_>,
    ) -> Result<(), Problem> {
        let is_connected = self.send_to_connections(meter, request)?;
        if !self.needs_store(meter, request, is_connected)? {
            return Ok(());
        }

        let (reply, stored) = Reply::channel();
        self.store(meter, request, is_connected, reply);
        stored.await
    }

    /// Checks the sender's permission and quota, and sends the message to the recipient's connections
    /// on all nodes, unless it is held back. Returns whether it has reached any.
    pub(super) fn send_to_connections(
        &self,
        meter: &AppMeter,
        request: DirectRequest<'_>,
    ) -> Result<bool, Problem> {
        request.grant.check_action(AppPermission::Send)?;
        meter.check_message_quota()?;
        if request.is_held_back(meter) {
            return Ok(false);
        }

        let encoded = request.encode();
        let app = request.grant.key.app;
        let is_connected = self
            .directory
            .send_direct_message(app, request.to, &encoded);
        if is_connected {
            meter.count_message();
        }
        Ok(is_connected)
    }

    /// Returns `false` if the message is fully delivered. Fails if it has no recipient at all.
    pub(super) fn needs_store(
        &self,
        meter: &AppMeter,
        request: DirectRequest<'_>,
        is_connected: bool,
    ) -> Result<bool, Problem> {
        match (recipient_of(meter, request.to), is_connected) {
            (None, false) if !request.is_held_back(meter) => Err(Problem::PeerNotFound),
            (_, false) => Ok(true),
            (None, true) => Ok(false),
            (Some(agent), true) => {
                let address = self.core.messages.cached_address(agent);
                Ok(address.is_none_or(|found| found.handlers.accepts_peers()))
            }
        }
    }

    /// Finishes the delivery after the sender's earlier messages, and then replies.
    pub(super) fn store(
        &self,
        meter: &Arc<AppMeter>,
        request: DirectRequest<'_>,
        is_connected: bool,
        reply: Reply<(), Problem>,
    ) {
        let recipient = recipient_of(meter, request.to);
        let to_agent = recipient.map(|agent| MessageToAgent::new(request, agent));
        let sender = match &to_agent {
            Some(message) => message.sender.quota_key(message.recipient),
            None => derive_id(&[request.to, request.message.from].map(str::as_bytes)),
        };
        let app = request.grant.key.app;
        let Some(mut place) = WaitingPlace::take(&self.waiting, app, sender) else {
            return reply.send(Err(Problem::RecipientBusy));
        };

        let is_held_back = !is_connected && request.is_held_back(meter);
        let message = UnfinishedMessage {
            held_back: is_held_back.then(|| request.to_held_back()),
            to_agent,
            is_connected,
        };
        // A message is counted when it reaches a connection, or else when it is stored.
        let reservation = (!is_connected).then(|| meter.reserve());
        let (core, directory, meter) = (self.core.clone(), self.directory.clone(), meter.clone());
        span::spawn(async move {
            place.wait_for_turn().await;
            let result = message.finish(&core, &directory, &meter).await;
            if let (Ok(false), Some(reservation)) = (result, reservation) {
                reservation.charge();
            }
            reply.send(result.map(drop));
            drop(place);
        });
    }
}

/// The part of a delivery that waits for the store.
struct UnfinishedMessage {
    held_back: Option<HeldBackMessage>,
    to_agent: Option<MessageToAgent>,
    /// Whether the message has reached a connection of the recipient.
    is_connected: bool,
}

impl UnfinishedMessage {
    /// Returns whether the message has reached a connection.
    async fn finish(
        mut self,
        core: &Core,
        directory: &PeerDirectory,
        meter: &AppMeter,
    ) -> Result<bool, Problem> {
        if let Some(message) = &self.to_agent
            && message.sender.anonymous
        {
            let checked = check_accepts_anonymous_peers(core, message.recipient).await;
            checked.map_err(to_problem)?;
        }
        if let Some(held_back) = &self.held_back {
            self.is_connected = held_back.send_once(core, directory, meter).await?;
        }

        let stored = match &self.to_agent {
            Some(message) => {
                let stored = store_message(core, message, self.is_connected).await;
                stored.map_err(to_problem)
            }
            None if self.is_connected => Ok(()),
            None => Err(Problem::PeerNotFound),
        };
        if stored == Err(Problem::PeerNotFound)
            && !self.is_connected
            && let Some(held_back) = &self.held_back
        {
            held_back.forget_key(core).await?;
        }
        stored.map(|()| self.is_connected)
    }
}

/// The result is never `rate_limited`. Clients repeat such a request, although the message may have
/// reached the recipient's connections.
fn to_problem(refusal: Refusal) -> Problem {
    match (refusal.code, refusal.code.http_status()) {
        (ErrorCode::NotFound | ErrorCode::AgentUnavailable, _) => Problem::PeerNotFound,
        (ErrorCode::LimitReached, _) | (_, 429) => Problem::RecipientBusy,
        (ErrorCode::QuotaExceeded, _) => Problem::QuotaExceeded,
        (ErrorCode::IdempotencyMismatch, _) => Problem::KeyMismatch,
        (ErrorCode::ChainTooLong, _) => Problem::Invalid(
            "Handlers have answered each other too many times in a row. Make one of them stop \
             replying.",
        ),
        (_, 403) => Problem::ActionNotPermitted,
        (_, 503) => Problem::BackendError,
        (_, 500..) => Problem::InternalError,
        _ => Problem::Invalid(
            "The recipient's mailbox has rejected the message. Check that both agents support \
             protocol version 1.1.0, and that the data is within the size limit for messages.",
        ),
    }
}

async fn check_accepts_anonymous_peers(core: &Core, agent: AgentId) -> Result<(), Refusal> {
    static LOGGED: Once = Once::new();

    if core
        .messages
        .address(agent)
        .await?
        .accepts_anonymous_peers()
    {
        return Ok(());
    }
    LOGGED.call_once(|| {
        tracing::warn!(
            %agent,
            "rejected a direct message from a publishable key. To allow such messages, set the agent's \
             `takes_work_from` to \"everybody\", or give its `direct` handler the option `peers`"
        );
    });
    Err(ErrorCode::NotFound.into())
}

async fn store_message(
    core: &Core,
    message: &MessageToAgent,
    is_connected: bool,
) -> Result<(), Refusal> {
    let address = core.messages.address(message.recipient).await?;
    let accepts_peers = address.handlers.accepts_peers();
    if is_connected && !accepts_peers {
        return Ok(());
    }
    if let Some(principal) = &message.sending_agent {
        return send_to_mailbox(core, principal, message).await;
    }

    // An agent of another app must look like an agent that does not exist.
    let is_reachable = accepts_peers
        && address.may_connect
        && if_found(core.store.app_of_agent(message.recipient).await)?
            .is_some_and(|app| app.id == message.app);
    if !is_reachable {
        return Err(ErrorCode::NotFound.into());
    }

    let task = build_task(core, message, &address);
    let submitter = &core.tasks.submitter;
    if let Err(refusal) = admit_task(core, message, &task).await {
        // A repeated message needs no room, and its sender must learn that it has arrived.
        let earlier = submitter.admission.earlier_task_or(message.key, refusal);
        return check_repeat(message, &earlier.await?);
    }

    // Like any task with a trigger, this task is not announced, and gets no access to the files that
    // its input names.
    let submission = Submission::from(task);
    let stored = submitter.submissions.submit(&submission, || {}).await;
    let earlier = submitter.existing_task_on_conflict(&submission.task, stored);
    match earlier.await {
        // The message has arrived before, and its task has been deleted since.
        Err(refusal) if refusal.code == ErrorCode::AnswerNotKept => Ok(()),
        Err(refusal) => Err(refusal),
        Ok(Some(earlier)) => check_repeat(message, &earlier),
        Ok(None) => Ok(()),
    }
}

/// Fails unless the message has the same data as the earlier one with its key.
fn check_repeat(message: &MessageToAgent, earlier: &Task) -> Result<(), Refusal> {
    if earlier.input_omitted || fingerprint(&earlier.input) == fingerprint(&message.payload) {
        return Ok(());
    }
    Err(ErrorCode::IdempotencyMismatch.into())
}

async fn send_to_mailbox(
    core: &Core,
    sender: &Principal,
    message: &MessageToAgent,
) -> Result<(), Refusal> {
    let request = MessageRequest {
        from_agent_id: None,
        to_agent_id: message.recipient,
        kind: DIRECT_MESSAGE_TYPE.to_owned(),
        payload: message.payload.clone(),
        protocol_version: Some(UNSIGNED_VERSION.to_owned()),
        delivery_guarantee: None,
        dedup_key: message.key.map(|key| hex(&key)),
        signature: None,
        sending_task_id: message.sending_task,
    };

    let (reply, receipt) = Reply::channel();
    core.messages.send(sender, request, None, reply).await;
    receipt.await.map(drop)
}

fn build_task(core: &Core, message: &MessageToAgent, address: &AgentAddress) -> Task {
    let now = core.environment.now();
    let retention_ms = i64::try_from(core.limits.message_retention_ms).unwrap_or(i64::MAX);
    let new_task = PeerMessageTask {
        app: message.app,
        sender: &message.sender,
        recipient: message.recipient,
        owner: address.owner,
        input: message.payload.clone(),
        expires_at: now.plus_ms(retention_ms),
    };

    let mut task = new_task.build(TaskId::new(now, core.environment.id_entropy()), now);
    task.payment.request_hash = message.key;
    task
}

/// Fails with `limit_reached` if the peer has too many open tasks, or if the app's peers have filled
/// their share of the recipient's storage.
async fn admit_task(core: &Core, message: &MessageToAgent, task: &Task) -> Result<(), Refusal> {
    let quota_key = message.sender.quota_key(message.recipient);
    if core.store.count_open(quota_key).await? >= message.sender.open_tasks_max() {
        return Err(ErrorCode::LimitReached.into());
    }

    let peers = Some(storage_owner_of_peers(message.app));
    let bytes = RECORD_BYTES + task.input_bytes();
    core.stranger_storage
        .admit(peers, task.client_owner, bytes)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_places(
        waiting: &WaitingMessages,
        app: AppId,
        sender: u8,
        count: usize,
    ) -> Vec<WaitingPlace> {
        (0..count)
            .filter_map(|_| WaitingPlace::take(waiting, app, [sender; 16]))
            .collect()
    }

    #[test]
    fn waiting_messages_are_limited_for_each_sender_and_for_each_app() {
        let waiting = WaitingMessages::default();
        let app = AppId::from_bytes([1; 16]);
        let other_app = AppId::from_bytes([2; 16]);

        let mut places = take_places(&waiting, app, 0, WAITING_PER_SENDER_MAX + 1);
        assert_eq!(places.len(), WAITING_PER_SENDER_MAX);

        for sender in 1..20 {
            places.extend(take_places(&waiting, app, sender, WAITING_PER_SENDER_MAX));
        }
        assert_eq!(places.len(), WAITING_PER_APP_MAX);
        assert_eq!(take_places(&waiting, other_app, 0, 1).len(), 1);

        places.pop();
        assert_eq!(take_places(&waiting, app, 20, 2).len(), 1);

        drop(places);
        assert!(waiting.lock().is_empty());
    }
}
