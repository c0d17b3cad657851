//! The topic `agent:<id>`, on which an agent receives its own events, works on tasks and writes
//! stream chunks. Joining the topic puts the agent online.

mod requests;
mod work;

use muster_protocol::agents::account::Owner;
use muster_protocol::agents::discovery::View;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::wire::topic::event;

use super::{Answer, Push, current_agent};
use crate::presence::Watching;
use crate::presence::online::OnlineGuard;
use crate::streams::ack::Ack;
use crate::tasks::news::Joined;

pub struct AgentChannel {
    /// The subscription to notifications about the agent's tasks.
    joined: Joined,
    /// This is set once the client acts as a worker.
    working: Option<Box<work::Working>>,
    _watching: Watching,
    _appearance: OnlineGuard,
}

impl AgentChannel {
    pub(super) async fn join(push: Push<'_>) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet: subscriber,
            reference,
            ..
        } = push;
        let core = &socket.core;
        let changes_before_read = core.online.changes();
        let agent = current_agent(socket).await?;
        let catch_up_since = core.news.heard_until(agent.last_seen_at);
        let notifications = core
            .news
            .join(Owner::Agent(agent.id), subscriber, socket.life())
            .await;

        let presence_watch = core.presence.watch(
            subscriber.topic(),
            subscriber,
            agent.viewer(),
            View::Full,
            None,
        );
        let online_guard = super::appear(core, agent, changes_before_read, true).await?;
        subscriber.open(reference, &Json::empty_object());
        notifications.begin(catch_up_since);
        Ok(Self {
            joined: notifications,
            working: None,
            _watching: presence_watch,
            _appearance: online_guard,
        })
    }

    /// Handles an event from the agent.
    pub(super) async fn push(
        &mut self,
        push: Push<'_>,
        event_name: &str,
    ) -> Result<Answer, Refusal> {
        let Push {
            socket,
            outlet: subscriber,
            payload,
            reference,
        } = push;

        if event_name != event::TASK_STREAM_CHUNK {
            if let Some(request) = requests::named(event_name) {
                return Box::pin(requests::run(push, request)).await;
            }
            if !work::EVENTS.contains(&event_name) {
                return Err(ErrorCode::UnknownEvent.into());
            }
            return Box::pin(self.work(push, event_name, payload.json()?.as_str())).await;
        }

        let chunk: ChunkRequest = read_object(payload.as_sent()?)?;
        let task_id = chunk.task()?;
        let core = &socket.core;
        socket
            .throttle(|now_ms| {
                core.streams
                    .chunk_wait_ms(&socket.principal, task_id, now_ms)
            })
            .await;

        let received_at_ms = socket.core.environment.monotonic_ms();
        let ack = Ack::push(subscriber.clone(), reference.clone(), received_at_ms);
        socket
            .core
            .streams
            .emit_at(
                &socket.principal,
                self.worker_id(),
                task_id,
                chunk,
                None,
                ack,
            )
            .await;
        Ok(Answer::Later)
    }
}
