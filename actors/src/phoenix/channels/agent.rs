//! `agent:<id>`: an agent's own events. Joining it puts the agent online.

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
    joined: Joined,
    working: Option<Box<work::Working>>,
    _watching: Watching,
    _appearance: OnlineGuard,
}

impl AgentChannel {
    pub(super) async fn join(push: Push<'_>) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet,
            reference,
            ..
        } = push;
        let core = &socket.core;
        let changes = core.online.changes();
        let agent = current_agent(socket).await?;
        let heard_until = core.news.heard_until(agent.last_seen_at);
        let joined = core
            .news
            .join(Owner::Agent(agent.id), outlet, socket.life())
            .await;

        let watching =
            core.presence
                .watch(outlet.topic(), outlet, agent.viewer(), View::Full, None);
        let appearance = super::appear(core, agent, changes, true).await?;
        outlet.open(reference, &Json::empty_object());
        joined.begin(heard_until);
        Ok(Self {
            joined,
            working: None,
            _watching: watching,
            _appearance: appearance,
        })
    }

    /// Handles an event from the agent.
    pub(super) async fn push(&mut self, push: Push<'_>, name: &str) -> Result<Answer, Refusal> {
        let Push {
            socket,
            outlet,
            payload,
            reference,
        } = push;

        if name != event::TASK_STREAM_CHUNK {
            if let Some(request) = requests::named(name) {
                return Box::pin(requests::run(push, request)).await;
            }
            if !work::EVENTS.contains(&name) {
                return Err(ErrorCode::UnknownEvent.into());
            }
            return Box::pin(self.work(push, name, payload.json()?.as_str())).await;
        }

        let chunk: ChunkRequest = read_object(payload.as_sent()?)?;
        let task = chunk.task()?;
        let core = &socket.core;
        socket
            .throttle(|now_ms| core.streams.chunk_wait_ms(&socket.principal, task, now_ms))
            .await;

        let received_at_ms = socket.core.environment.monotonic_ms();
        let ack = Ack::push(outlet.clone(), reference.clone(), received_at_ms);
        socket
            .core
            .streams
            .emit_at(&socket.principal, self.worker_id(), task, chunk, None, ack)
            .await;
        Ok(Answer::Later)
    }
}
