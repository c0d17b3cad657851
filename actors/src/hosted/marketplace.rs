//! Connects hosted agents to the marketplace.
//!
//! While any host serves the class, the node that owns the instance stands in for the agent: it joins the agent's
//! topics like any client and forwards their events to the code. Each task is thus started once, however many hosts
//! share the key.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::ids::{AgentId, CredentialId, MessageId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::hosted::event::Event;
use muster_protocol::hosted::names::Key;
use muster_protocol::limits::Tenant;
use muster_protocol::realtime::bridge::{self, Heard, Reply};
use muster_protocol::tasks::queues::suspects::Load;
use muster_protocol::wire::phoenix::event as phoenix;
use muster_protocol::wire::topic::{Mount, agent_topic, event, messages_topic};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use smol_str::SmolStr;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::{Hosted, claiming, task_runner};
use crate::phoenix::socket::in_process::{InnerSocket, Listener, WhenRead};

/// Notices queued for the agent's code. Further ones stay in the connection, whose slow-consumer rules apply.
const WAITING_MAX: usize = 1_000;
const AGAIN_IN: Duration = Duration::from_secs(1);
/// The Phoenix ref of joins; pushes use `JOIN + 1`.
const JOIN: u64 = 1;

#[derive(Default)]
pub(super) struct Marketplace {
    stand_ins: Mutex<HashMap<AgentId, Arc<StandIn>>>,
    /// Tasks being run by hosted code. They outlive their stand-in, which ends with the last host.
    pub running: Mutex<HashMap<TaskId, Running>>,
}

pub(super) struct Running {
    pub key: Key,
    /// Set while it runs again after an interruption; see [`muster_protocol::tasks::queues::suspects`].
    pub suspect_limit: Option<u32>,
}

impl Running {
    pub fn in_instance(key: &Key) -> Self {
        Self { key: key.clone(), suspect_limit: None }
    }
}

impl Marketplace {
    pub fn works_in(&self, key: &Key) -> bool {
        self.running.lock().values().any(|known| known.key == *key)
    }

    /// What an instance is running.
    pub fn load(&self, key: &Key) -> Load {
        load_of(&self.running.lock(), key)
    }

    /// Marks a task as a suspect that runs, or with `None` as one that does not. Fails if its instance runs too many.
    pub fn mark_suspect(&self, task: TaskId, key: &Key, limit: Option<u32>) -> bool {
        let mut running = self.running.lock();
        let is_admitted = load_of(&running, key).admits(limit);
        if is_admitted {
            running.entry(task).and_modify(|running| running.suspect_limit = limit);
        }
        is_admitted
    }
}

fn load_of(running: &HashMap<TaskId, Running>, key: &Key) -> Load {
    Load::of(running.values().filter(|known| known.key == *key).map(|known| known.suspect_limit))
}

/// Acts for one hosted agent on its topics.
pub(super) struct StandIn {
    pub hosted: Arc<Hosted>,
    pub agent: AgentId,
    pub principal: Principal,
    pub key: Key,
    pub ended: CancellationToken,
    /// There may be a new task.
    pub given: Notify,
    /// A task has ended here.
    pub freed: Notify,
    /// A task may have been withdrawn.
    pub withdrawn: watch::Sender<()>,
    notices: Mutex<Notices>,
    has_notices: Notify,
}

#[derive(Default)]
struct Notices {
    waiting: VecDeque<Notice>,
    /// Messages queued or being handled, so that redeliveries meanwhile are ignored.
    messages: HashSet<MessageId>,
}

enum Notice {
    Event(SmolStr, Json),
    Message(MessageId, Json),
    /// Callback to run once all earlier notices have reached the code.
    Read(WhenRead),
}

impl Hosted {
    /// Starts and stops stand-ins to match the current hosts and instance owners.
    pub(super) fn sync_stand_ins(self: &Arc<Self>) {
        let mut wanted: HashMap<AgentId, (Key, (CredentialId, Tenant))> = HashMap::new();
        for offer in self.hosts.offers() {
            let mut keys = offer
                .classes
                .into_iter()
                .filter_map(|class| Some(Key { name: class.marketplace?, class: class.class }));
            let Some(key) = keys.next() else { continue };
            let tenant = offer.user.map_or(Tenant::Agent(offer.agent), Tenant::User);
            let (chosen, _) =
                wanted.entry(offer.agent).or_insert_with(|| (key.clone(), (offer.credential, tenant)));
            // Where two versions of the code name two instances, all nodes choose the same.
            *chosen = key.min(chosen.clone());
        }
        wanted.retain(|_, (key, _)| self.owns(key) && !self.core.is_draining());
        let mut stand_ins = self.marketplace.stand_ins.lock();
        stand_ins.retain(|agent, stand_in| {
            if wanted.get(agent).is_none_or(|(key, _)| *key != stand_in.key) {
                stand_in.ended.cancel();
            }
            !stand_in.ended.is_cancelled()
        });
        for (agent, (key, (credential, tenant))) in wanted {
            stand_ins.entry(agent).or_insert_with(|| StandIn::start(self, agent, credential, tenant, key));
        }
    }
}

impl StandIn {
    fn start(
        hosted: &Arc<Hosted>,
        agent: AgentId,
        credential: CredentialId,
        tenant: Tenant,
        key: Key,
    ) -> Arc<Self> {
        // No expiry needed: the host's connection ends with its credential, and the stand-in with the host.
        let principal = Principal {
            credential,
            kind: CredentialKind::AgentKey,
            agent: Some(agent),
            user: None,
            scopes: Scopes::ALL,
            expires_at: None,
            as_of: hosted.core.connections.ends(),
            address: None,
            tenant,
        };
        let stand_in = Arc::new(Self {
            hosted: hosted.clone(),
            agent,
            principal,
            key,
            ended: CancellationToken::new(),
            given: Notify::new(),
            freed: Notify::new(),
            withdrawn: watch::Sender::new(()),
            notices: Mutex::default(),
            has_notices: Notify::new(),
        });
        tokio::spawn(stand_in.clone().run());
        tokio::spawn(claiming::take_claims(stand_in.clone()));
        stand_in
    }

    async fn run(self: Arc<Self>) {
        // Marks the stand-in as ended on every path, so that `sync_stand_ins` replaces it.
        let _ends = self.ended.clone().drop_guard();
        let Some(own) = self.join(Mount::Agent, &agent_topic(self.agent)) else { return };
        let Some(messages) = self.join(Mount::Main, &messages_topic(self.agent)) else { return };
        let stay_alive = async {
            loop {
                own.heard();
                messages.heard();
                tokio::time::sleep(
                    Duration::from_millis(self.hosted.context.limits.socket_idle_timeout_ms / 3)
                        .min(AGAIN_IN),
                )
                .await;
            }
        };
        tokio::select! {
            () = self.ended.cancelled() => {}
            () = self.tell_notices(&messages) => {}
            () = task_runner::take_tasks(&self) => {}
            () = stay_alive => {}
        }
    }

    fn join(self: &Arc<Self>, mount: Mount, topic: &str) -> Option<InnerSocket> {
        let listener: Weak<Self> = Arc::downgrade(self);
        let socket = InnerSocket::open(&self.hosted.core, mount, self.principal.clone(), listener)?;
        socket
            .send(&bridge::message(JOIN, JOIN, topic, phoenix::JOIN, &Json::empty_object()))
            .then_some(socket)
    }

    /// Delivers notices one at a time, because each sender's messages must stay in order.
    async fn tell_notices(&self, messages: &InnerSocket) {
        loop {
            let next = self.notices.lock().waiting.pop_front();
            match next {
                None => self.has_notices.notified().await,
                Some(Notice::Read(call)) => call(),
                Some(Notice::Event(event, payload)) => {
                    self.tell(event, payload).await;
                }
                Some(Notice::Message(id, payload)) => {
                    if self.tell(event::NEW_MESSAGE.into(), payload).await {
                        let (topic, named) =
                            (messages_topic(self.agent), Json::of(&json!({ "message_id": id })));
                        messages.send(&bridge::message(JOIN, JOIN + 1, &topic, event::ACKNOWLEDGE, &named));
                    }
                    self.notices.lock().messages.remove(&id);
                }
            }
        }
    }

    /// Delivers a notice, with retries. Returns whether the code handled it without throwing.
    async fn tell(&self, event: SmolStr, payload: Json) -> bool {
        for _ in 0..task_runner::TRIES_MAX {
            let notice = Event::Notice(event.clone(), payload.clone());
            match self.hosted.ask(&self.key, notice.into()).await.ended().await {
                Err(failure) if failure.is_retryable() => tokio::time::sleep(AGAIN_IN).await,
                ended => return ended.is_ok(),
            }
        }
        false
    }

    fn note(&self, notice: Notice) {
        let mut notices = self.notices.lock();
        if !matches!(notice, Notice::Message(id, _) if !notices.messages.insert(id)) {
            notices.waiting.push_back(notice);
            self.has_notices.notify_one();
        }
    }
}

impl Listener for StandIn {
    fn has_room(&self) -> bool {
        self.notices.lock().waiting.len() < WAITING_MAX
    }

    fn hear(&self, heard: &Heard<'_>) {
        #[derive(Deserialize)]
        struct Message {
            id: MessageId,
        }
        let payload = Json::from_raw(heard.payload);
        match &*heard.event {
            phoenix::REPLY if heard.reference != Some(JOIN) => {}
            // Tasks assigned before the join's reply produce no event.
            phoenix::REPLY if payload.parse::<Reply>().is_ok_and(|reply| reply.is_ok()) => {
                self.given.notify_one()
            }
            phoenix::REPLY | phoenix::CLOSE | phoenix::ERROR => self.ended.cancel(),
            phoenix::PRESENCE_STATE | phoenix::PRESENCE_DIFF | event::TASK_OFFERED => {}
            event::TASK_CREATED => self.given.notify_one(),
            event::NEW_MESSAGE if heard.is_only_a_hint() => {}
            event::NEW_MESSAGE if heard.topic.starts_with("messages:") => {
                if let Ok(Message { id }) = payload.parse() {
                    self.note(Notice::Message(id, payload));
                }
            }
            name => {
                match name {
                    event::HIRING_CREATED => self.given.notify_one(),
                    event::HIRING_CANCELLED | event::TASK_CANCELLED => self.withdrawn.send_replace(()),
                    _ => {}
                }
                self.note(Notice::Event(name.into(), payload));
            }
        }
    }

    fn when_read(&self, call: WhenRead) {
        self.note(Notice::Read(call));
    }

    fn ended(&self) {
        self.ended.cancel();
    }
}
