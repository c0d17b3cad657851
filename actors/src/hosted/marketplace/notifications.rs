//! Listens on a hosted agent's Phoenix topics, and forwards the agent's events and messages to its
//! code. This is one job of the agent's stand-in.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::base::ids::MessageId;
use muster_protocol::base::json::Json;
use muster_protocol::hosted::event::InstanceEvent;
use muster_protocol::hosted::relay::{InstanceFailure, InstanceRequest};
use muster_protocol::realtime::bridge::{self, BridgedReply, ServerMessage};
use muster_protocol::wire::phoenix::event as phoenix;
use muster_protocol::wire::topic::{Mount, event, messages_topic};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use smol_str::SmolStr;
use tokio::sync::Notify;

use super::stand_in::StandIn;
use crate::phoenix::socket::in_process::{InProcessListener, InProcessSocket, ReadCallback};
use crate::pubsub::TopicListener;

/// How many times an event is tried if its host is lost during every attempt. The limit exists
/// because the event may itself be crashing the host.
const ATTEMPTS_MAX: u32 = 3;
/// How many notifications may wait for the agent's code. Further ones stay in the Phoenix socket,
/// which applies its own rules for slow clients.
const QUEUED_MAX: usize = 1_000;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The Phoenix `ref` (request id) that is used for join requests.
const JOIN_REF: u64 = 1;
/// The Phoenix `ref` that is used for all requests except joins. The replies to these requests are
/// ignored.
const PUSH_REF: u64 = 2;

pub(super) struct NotificationForwarder {
    stand_in: Arc<StandIn>,
    queue: Mutex<AgentNotificationQueue>,
    queue_changed: Notify,
}

#[derive(Default)]
struct AgentNotificationQueue {
    notifications: VecDeque<QueuedAgentNotification>,
    /// The messages that are queued or being handled. Redeliveries of these are ignored.
    message_ids: HashSet<MessageId>,
}

enum QueuedAgentNotification {
    /// An event's name and payload.
    Event(SmolStr, Json),
    /// A mailbox message, which is acknowledged once the code has handled it.
    Message(MessageId, Json),
    /// A callback to run once all earlier notifications have reached the code.
    Callback(ReadCallback),
}

impl NotificationForwarder {
    pub fn new(stand_in: Arc<StandIn>) -> Arc<Self> {
        Arc::new(Self {
            stand_in,
            queue: Mutex::default(),
            queue_changed: Notify::new(),
        })
    }

    /// Opens an in-process Phoenix socket as the agent, and joins a topic on it.
    pub fn join(self: &Arc<Self>, mount: Mount, topic: &str) -> Option<InProcessSocket> {
        let listener: Weak<Self> = Arc::downgrade(self);
        let principal = self.stand_in.principal.clone();
        let socket =
            InProcessSocket::open(&self.stand_in.services.core, mount, principal, listener)?;

        let join = bridge::encode_phoenix_message(
            JOIN_REF,
            JOIN_REF,
            topic,
            phoenix::JOIN,
            &Json::empty_object(),
        );
        socket.send(&join).then_some(socket)
    }

    /// Forwards notifications until the future is dropped. They are forwarded one at a time,
    /// because each sender's messages must stay in order.
    pub async fn forward_all(&self, messages_socket: &InProcessSocket) {
        loop {
            let next = self.queue.lock().notifications.pop_front();
            match next {
                None => self.queue_changed.notified().await,
                Some(QueuedAgentNotification::Callback(callback)) => callback(),
                Some(QueuedAgentNotification::Event(event, payload)) => {
                    self.forward(event, payload).await;
                }
                Some(QueuedAgentNotification::Message(id, payload)) => {
                    if self.forward(event::NEW_MESSAGE.into(), payload).await {
                        let topic = messages_topic(self.stand_in.agent);
                        let payload = Json::from_value(&json!({ "message_id": id }));
                        let ack = bridge::encode_phoenix_message(
                            JOIN_REF,
                            PUSH_REF,
                            &topic,
                            event::ACKNOWLEDGE,
                            &payload,
                        );
                        messages_socket.send(&ack);
                    }

                    self.queue.lock().message_ids.remove(&id);
                }
            }
        }
    }

    /// Sends one event to the code, with retries. Returns whether the code handled the event
    /// without throwing an exception.
    ///
    /// An event counts as received once this method returns. So an attempt that cannot have reached
    /// the code does not count towards `ATTEMPTS_MAX`.
    async fn forward(&self, event: SmolStr, payload: Json) -> bool {
        let StandIn { services, key, .. } = &*self.stand_in;
        let mut interruptions = 0;
        loop {
            let request = InstanceRequest {
                event: InstanceEvent::Notification(event.clone(), payload.clone()),
                props: None,
                is_redelivery: interruptions > 0,
            };
            let response = services.requests.send(key, request).await;
            match response.wait_for_end().await {
                Ok(_) => return true,
                Err(InstanceFailure::Threw | InstanceFailure::TooLarge) => return false,
                Err(InstanceFailure::Interrupted) => interruptions += 1,
                Err(
                    InstanceFailure::Moved | InstanceFailure::NotRun | InstanceFailure::StartFailed,
                ) => {}
            }

            if interruptions == ATTEMPTS_MAX {
                tracing::warn!(agent = %self.stand_in.agent, %event, "gave up on an event for a \
                    hosted agent, because the host was lost each time that it handled the event");
                return false;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn enqueue(&self, notification: QueuedAgentNotification) {
        let mut queue = self.queue.lock();
        if let QueuedAgentNotification::Message(id, _) = &notification
            && !queue.message_ids.insert(*id)
        {
            return;
        }

        queue.notifications.push_back(notification);
        self.queue_changed.notify_one();
    }
}

impl TopicListener for NotificationForwarder {
    fn on_event(&self, event: &str, payload: &Json) {
        self.enqueue(QueuedAgentNotification::Event(
            event.into(),
            payload.clone(),
        ));
    }
}

impl InProcessListener for NotificationForwarder {
    fn has_capacity(&self) -> bool {
        self.queue.lock().notifications.len() < QUEUED_MAX
    }

    fn on_message(&self, message: &ServerMessage<'_>) {
        #[derive(Deserialize)]
        struct Message {
            id: MessageId,
        }

        let payload = Json::from_raw(message.payload);
        let is_ok_reply = || {
            let reply = payload.parse::<BridgedReply>();
            reply.is_ok_and(|reply| reply.is_ok())
        };
        match &*message.event {
            phoenix::REPLY if message.request_ref != Some(JOIN_REF) => {}
            phoenix::REPLY if is_ok_reply() => {}
            phoenix::REPLY | phoenix::CLOSE | phoenix::ERROR => self.stand_in.ended.cancel(),
            phoenix::PRESENCE_STATE | phoenix::PRESENCE_DIFF => {}
            event::TASK_CREATED | event::TASK_OFFERED => {}
            event::NEW_MESSAGE if message.is_duplicate_notification() => {}
            event::NEW_MESSAGE if message.topic.starts_with("messages:") => {
                if let Ok(Message { id }) = payload.parse() {
                    self.enqueue(QueuedAgentNotification::Message(id, payload));
                }
            }
            name => self.enqueue(QueuedAgentNotification::Event(name.into(), payload)),
        }
    }

    fn when_read(&self, callback: ReadCallback) {
        self.enqueue(QueuedAgentNotification::Callback(callback));
    }

    fn on_closed(&self) {
        self.stand_in.ended.cancel();
    }
}
