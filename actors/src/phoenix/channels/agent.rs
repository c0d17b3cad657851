//! The topic `agent:<id>`, on which an agent receives its own events, works on tasks and writes
//! stream chunks. Joining the topic puts the agent online.

mod requests;
mod work;

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::agents::agent::check_served_names;
use muster_protocol::agents::connection_role::ConnectionRole;
use muster_protocol::agents::discovery::PresenceView;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::{Json, parse_object};
use muster_protocol::base::time::Timestamp;
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::limits::Limits;
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::wire::topic::event;
use serde::Deserialize;

use super::{ClientPush, PushReply, current_agent};
use crate::phoenix::socket::OwnedPayload;
use crate::presence::WatchGuard;
use crate::presence::online::OnlineGuard;
use crate::streams::ack::ChunkAck;
use crate::tasks::notifications::NotificationSubscription;

pub struct AgentChannel {
    /// The subscription to notifications about the agent's tasks.
    notifications: NotificationSubscription,
    /// This is set once the client acts as a worker.
    worker_state: Option<Box<work::WorkerJoinState>>,
    _presence_watch: WatchGuard,
    online_guard: OnlineGuard,
    /// Whether the client has declared that it never responds to `negotiation_started`. This takes
    /// effect once the client has named its capabilities, when it joins or in `work.ready`.
    ignores_offers: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct JoinPayload {
    worker_capabilities: Option<Vec<String>>,
    ignores_offers: bool,
}

impl JoinPayload {
    /// Phoenix accepts any join payload, so a payload of another shape is ignored.
    fn parse(payload: &OwnedPayload) -> Self {
        let json = payload.json().ok();
        json.and_then(|json| parse_object(json.as_str()).ok())
            .unwrap_or_default()
    }
}

/// Returns the role of a joining connection. A worker can name its capabilities when it joins, so
/// that its agent does not appear online for the others until `work.ready` arrives.
fn role_at_join(parsed: JoinPayload, limits: &Limits) -> Result<ConnectionRole, Refusal> {
    let Some(capabilities) = parsed.worker_capabilities else {
        return Ok(ConnectionRole::Provider);
    };

    check_served_names(&capabilities, limits)
        .map_err(|refusal| refusal.for_field("worker_capabilities"))?;
    Ok(ConnectionRole::worker(capabilities, parsed.ignores_offers))
}

/// Returns the time from which a joining connection wants all task events, if it names one.
pub(super) fn events_since(payload: &OwnedPayload) -> Result<Option<Timestamp>, Refusal> {
    #[derive(Deserialize)]
    struct Payload {
        events_since: Option<serde_json::Value>,
    }

    let json = payload.json().ok();
    let parsed = json.and_then(|json| parse_object::<Payload>(json.as_str()).ok());
    let Some(value) = parsed.and_then(|parsed| parsed.events_since) else {
        return Ok(None);
    };

    match value.as_str().map(Timestamp::parse) {
        Some(Ok(since)) => Ok(Some(since)),
        _ => Err(Refusal::with_message(
            ErrorCode::InvalidPayload,
            "`events_since` must be a time such as 2026-01-31T12:00:00Z",
        )),
    }
}

impl AgentChannel {
    pub(super) async fn join(push: ClientPush<'_>) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            payload,
            reference,
        } = push;
        let core = &socket.core;
        let parsed = JoinPayload::parse(payload);
        let ignores_offers = parsed.ignores_offers;
        let role = role_at_join(parsed, &core.limits)?;
        let events_since = events_since(payload)?;
        let changes_before_read = core.online.change_count();
        let agent = current_agent(socket).await?;
        // The agent may have missed notifications while it was offline. All notifications since
        // `catch_up_since` are sent again.
        let catch_up_since = core
            .task_notifications
            .default_replay_start(agent.last_seen_at);
        let notifications = core
            .task_notifications
            .join(
                CredentialOwner::Agent(agent.id),
                subscriber,
                socket.liveness(),
            )
            .await;

        let presence_watch = core.presence.watch(
            subscriber.topic(),
            subscriber,
            agent.viewer(),
            PresenceView::Full,
            None,
        );
        // Passing `true` also makes the agent appear in the presence list of its `agent:<id>`
        // topic.
        let online_guard = super::mark_online(core, agent, changes_before_read, true, role).await?;
        subscriber.open(reference, &Json::empty_object());
        notifications.begin(catch_up_since, events_since);
        Ok(Self {
            notifications,
            worker_state: None,
            _presence_watch: presence_watch,
            online_guard,
            ignores_offers,
        })
    }

    /// Handles an event from the agent.
    pub(super) async fn push(
        &mut self,
        push: ClientPush<'_>,
        event_name: &str,
        is_exempt: bool,
    ) -> Result<PushReply, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            payload,
            reference,
        } = push;

        if event_name != event::TASK_STREAM_CHUNK {
            if let Some(request) = requests::request_for_event(event_name) {
                return Box::pin(requests::run(push, event_name, request, is_exempt)).await;
            }
            if !work::WORKER_EVENTS.contains(&event_name) {
                return Err(ErrorCode::UnknownEvent.into());
            }
            return Box::pin(self.handle_worker_event(push, event_name, payload.json()?.as_str()))
                .await;
        }

        let chunk: ChunkRequest = parse_checked(payload.original_text()?)?;
        let task_id = chunk.parse_task_id()?;
        let core = &socket.core;
        socket
            .throttle(|now_ms| {
                core.streams
                    .chunk_wait_ms(&socket.principal, task_id, now_ms)
            })
            .await;

        let received_at_ms = socket.core.environment.monotonic_ms();
        let ack = ChunkAck::for_push(subscriber.clone(), reference.clone(), received_at_ms);
        socket
            .core
            .streams
            .emit_as_worker(
                &socket.principal,
                self.worker_id(),
                task_id,
                chunk,
                None,
                ack,
            )
            .await;
        Ok(PushReply::Later)
    }
}
