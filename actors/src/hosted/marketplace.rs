//! Connects hosted agents to the marketplace.
//!
//! While any host serves the class, the node that owns the instance stands in for the agent: it
//! joins the agent's topics like any client and forwards their events to the code. Each task is
//! thus started once, however many hosts share the key.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::ids::{AgentId, MessageId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::hosted::event::Event;
use muster_protocol::hosted::frame::Class;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::Offer;
use muster_protocol::limits::Tenant;
use muster_protocol::realtime::bridge::{self, Reply, ServerMessage};
use muster_protocol::tasks::lifecycle::suspects::Load;
use muster_protocol::wire::phoenix::event as phoenix;
use muster_protocol::wire::topic::{Mount, agent_topic, event, messages_topic};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use smol_str::SmolStr;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::handover::Handovers;
use super::offers::Offers;
use super::requests::Requests;
use super::{claiming, task_runner};
use crate::phoenix::socket::in_process::{InnerSocket, Listener, WhenRead};
use crate::runtime;
use crate::services::Core;

/// Notices queued for the agent's code. Further ones stay in the connection, whose slow-consumer
/// rules apply.
const WAITING_MAX: usize = 1_000;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The Phoenix ref of joins; pushes use `JOIN + 1`.
const JOIN: u64 = 1;

pub(super) struct Marketplace {
    pub core: Arc<Core>,
    pub offers: Arc<Offers>,
    pub handovers: Arc<Handovers>,
    pub requests: Arc<Requests>,
    stand_ins: Mutex<HashMap<AgentId, Arc<StandIn>>>,
    /// Tasks being run by hosted code. They outlive their stand-in, which ends with the last host.
    pub running: Mutex<HashMap<TaskId, Running>>,
}

pub(super) struct Running {
    pub key: Key,
    /// Set while the task runs again after an interruption; see
    /// [`muster_protocol::tasks::lifecycle::suspects`].
    pub suspect_limit: Option<u32>,
}

impl Running {
    pub fn in_instance(key: &Key) -> Self {
        Self {
            key: key.clone(),
            suspect_limit: None,
        }
    }
}

impl Marketplace {
    pub fn new(
        core: Arc<Core>,
        offers: Arc<Offers>,
        handovers: Arc<Handovers>,
        requests: Arc<Requests>,
    ) -> Self {
        Self {
            core,
            offers,
            handovers,
            requests,
            stand_ins: Mutex::default(),
            running: Mutex::default(),
        }
    }

    /// Starts and stops stand-ins to match the current hosts and the instances that this node
    /// `owns`.
    pub fn sync(self: &Arc<Self>, owns: impl Fn(&Key) -> bool) {
        let key_of = |class: &Class| {
            Some(Key {
                name: class.marketplace.clone()?,
                class: class.class.clone(),
            })
        };

        let mut wanted: HashMap<AgentId, (Key, Offer)> = HashMap::new();
        for offer in self.offers.all() {
            let Some(key) = offer.classes.iter().find_map(key_of) else {
                continue;
            };
            let (chosen, _) = wanted
                .entry(offer.agent)
                .or_insert_with(|| (key.clone(), offer));
            // Where two versions of the code name two instances, all nodes choose the same
            // instance.
            *chosen = key.min(chosen.clone());
        }

        wanted.retain(|_, (key, _)| owns(key) && !self.core.is_draining());
        let mut stand_ins = self.stand_ins.lock();
        stand_ins.retain(|agent, stand_in| {
            if wanted
                .get(agent)
                .is_none_or(|(key, _)| *key != stand_in.key)
            {
                stand_in.ended.cancel();
            }
            !stand_in.ended.is_cancelled()
        });

        for (agent, (key, offer)) in wanted {
            stand_ins
                .entry(agent)
                .or_insert_with(|| StandIn::start(self, &offer, key));
        }
    }

    pub fn works_in(&self, key: &Key) -> bool {
        self.running.lock().values().any(|known| known.key == *key)
    }

    /// What an instance is running.
    pub fn load(&self, key: &Key) -> Load {
        load_of(&self.running.lock(), key)
    }

    /// Marks a task as a suspect that runs, or with `None` as one that does not. Fails if its
    /// instance runs too many.
    pub fn mark_suspect(&self, task: TaskId, key: &Key, limit: Option<u32>) -> bool {
        let mut running = self.running.lock();
        let is_admitted = load_of(&running, key).admits(limit);
        if is_admitted {
            running
                .entry(task)
                .and_modify(|running| running.suspect_limit = limit);
        }
        is_admitted
    }
}

fn load_of(running: &HashMap<TaskId, Running>, key: &Key) -> Load {
    Load::of(
        running
            .values()
            .filter(|known| known.key == *key)
            .map(|known| known.suspect_limit),
    )
}

/// Acts for one hosted agent on its topics.
pub(super) struct StandIn {
    pub marketplace: Arc<Marketplace>,
    pub agent: AgentId,
    pub principal: Principal,
    pub key: Key,
    pub ended: CancellationToken,
    /// Notified when there may be a new task.
    pub assigned: Notify,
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

impl StandIn {
    fn start(marketplace: &Arc<Marketplace>, offer: &Offer, key: Key) -> Arc<Self> {
        // No expiry needed: the host's connection ends with its credential, and the stand-in with
        // the host.
        let principal = Principal {
            credential: offer.credential,
            kind: CredentialKind::AgentKey,
            agent: Some(offer.agent),
            user: None,
            scopes: Scopes::ALL,
            expires_at: None,
            as_of: marketplace.core.connections.ends(),
            address: None,
            tenant: offer.user.map_or(Tenant::Agent(offer.agent), Tenant::User),
        };

        let stand_in = Arc::new(Self {
            marketplace: marketplace.clone(),
            agent: offer.agent,
            principal,
            key,
            ended: CancellationToken::new(),
            assigned: Notify::new(),
            freed: Notify::new(),
            withdrawn: watch::Sender::new(()),
            notices: Mutex::default(),
            has_notices: Notify::new(),
        });
        runtime::spawn(stand_in.clone().run());
        runtime::spawn(claiming::take_claims(stand_in.clone()));
        stand_in
    }

    async fn run(self: Arc<Self>) {
        // Marks the stand-in as ended on every path, so that `sync` replaces it.
        let _ends = self.ended.clone().drop_guard();
        let Some(own) = self.join(Mount::Agent, &agent_topic(self.agent)) else {
            return;
        };
        let Some(messages) = self.join(Mount::Main, &messages_topic(self.agent)) else {
            return;
        };

        let pause = Duration::from_millis(self.marketplace.core.limits.socket_idle_timeout_ms / 3);
        let stay_alive = async {
            loop {
                own.heard();
                messages.heard();
                tokio::time::sleep(pause.min(RETRY_DELAY)).await;
            }
        };

        tokio::select! {
            () = self.ended.cancelled() => {}
            () = self.deliver_notices(&messages) => {}
            () = task_runner::take_tasks(&self) => {}
            () = stay_alive => {}
        }
    }

    fn join(self: &Arc<Self>, mount: Mount, topic: &str) -> Option<InnerSocket> {
        let listener: Weak<Self> = Arc::downgrade(self);
        let socket = InnerSocket::open(
            &self.marketplace.core,
            mount,
            self.principal.clone(),
            listener,
        )?;
        socket
            .send(&bridge::message(
                JOIN,
                JOIN,
                topic,
                phoenix::JOIN,
                &Json::empty_object(),
            ))
            .then_some(socket)
    }

    /// Delivers notices one at a time, because each sender's messages must stay in order.
    async fn deliver_notices(&self, messages: &InnerSocket) {
        loop {
            let next = self.notices.lock().waiting.pop_front();
            match next {
                None => self.has_notices.notified().await,
                Some(Notice::Read(call)) => call(),
                Some(Notice::Event(event, payload)) => {
                    self.deliver(event, payload).await;
                }
                Some(Notice::Message(id, payload)) => {
                    if self.deliver(event::NEW_MESSAGE.into(), payload).await {
                        let topic = messages_topic(self.agent);
                        let named = Json::of(&json!({ "message_id": id }));
                        messages.send(&bridge::message(
                            JOIN,
                            JOIN + 1,
                            &topic,
                            event::ACKNOWLEDGE,
                            &named,
                        ));
                    }

                    self.notices.lock().messages.remove(&id);
                }
            }
        }
    }

    /// Delivers a notice, with retries. Returns whether the code handled it without throwing.
    async fn deliver(&self, event: SmolStr, payload: Json) -> bool {
        for _ in 0..task_runner::TRIES_MAX {
            let notice = Event::Notice(event.clone(), payload.clone());
            match self
                .marketplace
                .requests
                .send(&self.key, notice.into())
                .await
                .ended()
                .await
            {
                Err(failure) if failure.is_retryable() => tokio::time::sleep(RETRY_DELAY).await,
                ended => return ended.is_ok(),
            }
        }

        false
    }

    fn enqueue(&self, notice: Notice) {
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

    fn hear(&self, heard: &ServerMessage<'_>) {
        #[derive(Deserialize)]
        struct Message {
            id: MessageId,
        }
        let payload = Json::from_raw(heard.payload);
        match &*heard.event {
            phoenix::REPLY if heard.reference != Some(JOIN) => {}
            // Tasks assigned before the join's reply produce no event.
            phoenix::REPLY if payload.parse::<Reply>().is_ok_and(|reply| reply.is_ok()) => {
                self.assigned.notify_one()
            }
            phoenix::REPLY | phoenix::CLOSE | phoenix::ERROR => self.ended.cancel(),
            phoenix::PRESENCE_STATE | phoenix::PRESENCE_DIFF | event::TASK_OFFERED => {}
            event::TASK_CREATED => self.assigned.notify_one(),
            event::NEW_MESSAGE if heard.is_only_a_hint() => {}
            event::NEW_MESSAGE if heard.topic.starts_with("messages:") => {
                if let Ok(Message { id }) = payload.parse() {
                    self.enqueue(Notice::Message(id, payload));
                }
            }
            name => {
                match name {
                    event::HIRING_CREATED => self.assigned.notify_one(),
                    event::HIRING_CANCELLED | event::TASK_CANCELLED => {
                        self.withdrawn.send_replace(())
                    }
                    _ => {}
                }
                self.enqueue(Notice::Event(name.into(), payload));
            }
        }
    }

    fn when_read(&self, call: WhenRead) {
        self.enqueue(Notice::Read(call));
    }

    fn ended(&self) {
        self.ended.cancel();
    }
}
