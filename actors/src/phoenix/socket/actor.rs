//! The actors of a connection: one for each join whose handler is waiting, and the socket actor
//! that supervises them. Both stop when no handler is waiting.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::wire::websocket::CloseCode;
use ractor::{Actor, ActorCell, ActorRef, ActorRuntime, SupervisionEvent};

use super::Socket;
use super::join::{Handling, JoinActor, JoinMessage};
use crate::runtime::inbox::Wake;
use crate::runtime::span::Span;
use crate::runtime::supervisor::ActorResult;

/// The socket actor, while one of its joins is awake.
#[derive(Default)]
pub(super) struct Awake {
    actor: Option<ActorCell>,
    /// Joins that are awake.
    joins: usize,
}

struct SocketActor(Span);

struct SocketState {
    socket: Arc<Socket>,
    asleep: bool,
}

impl Drop for SocketState {
    fn drop(&mut self) {
        // Any exit other than going to sleep closes the connection.
        if !self.asleep {
            self.socket.close(CloseCode::Undecodable, "internal error");
        }
    }
}

impl Actor for SocketActor {
    type Msg = Wake;
    type State = SocketState;
    type Arguments = Arc<Socket>;

    async fn pre_start(
        &self,
        _myself: ActorRef<Wake>,
        socket: Arc<Socket>,
    ) -> ActorResult<SocketState> {
        Ok(SocketState {
            socket,
            asleep: false,
        })
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Wake>,
        event: SupervisionEvent,
        state: &mut SocketState,
    ) -> ActorResult {
        match event {
            SupervisionEvent::ActorFailed(_, error) => {
                self.0
                    .in_scope(|| tracing::error!(%error, "a channel crashed"));
                state
                    .socket
                    .core
                    .metrics
                    .crashes
                    .get_or_create(&[("kind", "join")])
                    .inc();
            }
            SupervisionEvent::ActorTerminated(..) => {}
            _ => return Ok(()),
        }

        let mut awake = state.socket.awake.lock();
        awake.joins -= 1;
        if awake.joins == 0 {
            awake.actor = None;
            state.asleep = true;
            myself.stop(None);
        }
        Ok(())
    }
}

/// Runs a join's pending handler, then its queued messages.
struct AwakeJoin;

struct Waiting {
    socket: Arc<Socket>,
    join: Arc<JoinActor>,
    handling: Option<Handling>,
    done: bool,
    /// The socket's span.
    span: Span,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // The actor panicked or was stopped by its supervisor.
        if !self.done {
            self.socket.join_crashed(&self.join);
        }
    }
}

impl Actor for AwakeJoin {
    type Msg = Wake;
    type State = Waiting;
    type Arguments = Waiting;

    async fn pre_start(&self, _myself: ActorRef<Wake>, waiting: Waiting) -> ActorResult<Waiting> {
        Ok(waiting)
    }

    /// Here and not in `pre_start`, because a crash here is supervised.
    async fn post_start(&self, myself: ActorRef<Wake>, waiting: &mut Waiting) -> ActorResult {
        while let Some(handling) = waiting.handling.take() {
            let channel = waiting.span.instrument(handling).await;
            waiting.handling = waiting.join.handle_next(&waiting.socket, channel);
        }
        waiting.done = true;
        myself.stop(None);
        Ok(())
    }
}

impl Socket {
    /// Spawns an actor to continue a join's pending handler.
    pub(super) fn stay_awake(self: &Arc<Self>, join: &Arc<JoinActor>, handling: Handling) {
        let waiting = Waiting {
            socket: self.clone(),
            join: join.clone(),
            handling: Some(handling),
            done: false,
            span: Span::current(),
        };

        let mut awake = self.awake.lock();
        let Some(supervisor) = awake.actor.clone().or_else(|| spawn_actor(self.clone())) else {
            drop(awake);
            // The node is shutting down, which ends the join.
            drop(waiting);
            return;
        };

        awake.actor = Some(supervisor.clone());
        // The lock is held until it is counted, so that the supervisor does not fall asleep in
        // between.
        if ActorRuntime::spawn_linked_instant(None, AwakeJoin, waiting, supervisor).is_ok() {
            awake.joins += 1;
        }
    }

    /// Reports a crashed join to its client. Other joins are unaffected.
    pub(super) fn join_crashed(&self, join: &JoinActor) {
        let waiting = join.crash();
        let is_joined = self.forget(join.outlet.id()).is_some();
        if join.outlet.is_pending() {
            let reference = join.outlet.push_ref().clone();
            join.outlet
                .refuse(&reference, &Refusal::new(ErrorCode::JoinCrashed).response());
        } else if is_joined {
            join.outlet.fail(ErrorCode::ChannelCrash.reason());
        } else {
            // The join was replaced or is being left, and the reply to that request reports its
            // end.
            join.outlet.silence();
        }

        for message in waiting {
            if let JoinMessage::Leave {
                refs: (join_ref, reference),
                permit: _until_answered,
            } = message
            {
                self.answer_leave((&join_ref, &reference), Some(join.outlet.name()));
            }
        }
    }
}

fn spawn_actor(socket: Arc<Socket>) -> Option<ActorCell> {
    let supervisor = socket.core.sockets.supervisor()?;
    let (actor, _) =
        ActorRuntime::spawn_linked_instant(None, SocketActor(Span::current()), socket, supervisor)
            .ok()?;
    Some(actor.get_cell())
}
