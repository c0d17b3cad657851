//! The actors of a Phoenix connection. There is one actor for each joined topic whose handler is
//! waiting, for example for the store, and one socket actor that supervises them. All of these
//! actors stop when no handler is waiting, which saves memory on idle connections.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::wire::websocket::CloseCode;
use ractor::{Actor, ActorCell, ActorRef, ActorRuntime, SupervisionEvent};

use super::Socket;
use super::join::{Handling, JoinActor, JoinMessage};
use crate::runtime::inbox::Wake;
use crate::runtime::span::Span;
use crate::runtime::supervisor::ActorResult;

/// The actors of one connection that are currently running.
#[derive(Default)]
pub(super) struct Awake {
    /// The socket actor, which exists only while at least one join has an actor.
    actor: Option<ActorCell>,
    /// The number of joins that have an actor.
    joins: usize,
}

struct SocketActor(Span);

struct SocketState {
    socket: Arc<Socket>,
    asleep: bool,
}

impl Drop for SocketState {
    fn drop(&mut self) {
        // If the actor stops for any reason other than being idle, the connection is closed.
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

        let mut actors = state.socket.awake.lock();
        actors.joins -= 1;
        if actors.joins == 0 {
            actors.actor = None;
            state.asleep = true;
            myself.stop(None);
        }
        Ok(())
    }
}

/// The actor that finishes a join's pending handler and then handles the join's queued messages.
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

    async fn pre_start(&self, _myself: ActorRef<Wake>, state: Waiting) -> ActorResult<Waiting> {
        Ok(state)
    }

    /// The work runs here instead of in `pre_start`, because only a crash after the start is
    /// reported to the supervisor.
    async fn post_start(&self, myself: ActorRef<Wake>, state: &mut Waiting) -> ActorResult {
        while let Some(handler) = state.handling.take() {
            let channel = state.span.instrument(handler).await;
            state.handling = state.join.handle_next(&state.socket, channel);
        }
        state.done = true;
        myself.stop(None);
        Ok(())
    }
}

impl Socket {
    /// Spawns an actor to continue a join's pending handler.
    pub(super) fn stay_awake(self: &Arc<Self>, join: &Arc<JoinActor>, handler: Handling) {
        let state = Waiting {
            socket: self.clone(),
            join: join.clone(),
            handling: Some(handler),
            done: false,
            span: Span::current(),
        };

        let mut actors = self.awake.lock();
        let Some(supervisor) = actors.actor.clone().or_else(|| spawn_actor(self.clone())) else {
            drop(actors);
            // The node is shutting down. Dropping the state ends the join.
            drop(state);
            return;
        };

        actors.actor = Some(supervisor.clone());
        // The lock is held until the new actor is counted, so that the supervisor does not stop in
        // between.
        if ActorRuntime::spawn_linked_instant(None, AwakeJoin, state, supervisor).is_ok() {
            actors.joins += 1;
        }
    }

    /// Reports a crashed join to its client. Other joins are unaffected.
    pub(super) fn join_crashed(&self, join: &JoinActor) {
        let unhandled_messages = join.crash();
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

        for message in unhandled_messages {
            if let JoinMessage::Leave {
                refs: (join_ref, reference),
                permit: _permit,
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
