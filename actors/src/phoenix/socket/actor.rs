//! The actors of a Phoenix connection. A join has an actor only while its handler is waiting, for
//! example for the store. One socket actor supervises the join actors. All of these actors stop
//! when no handler is waiting, which saves memory on idle connections.
//!
//! A join's subscriber is *pending* until the join request has been answered.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::wire::websocket::CloseCode;
use ractor::{Actor, ActorCell, ActorRef, ActorRuntime, SupervisionEvent};

use super::PhoenixSocket;
use super::join::{HandlerFuture, JoinActor, JoinMessage};
use crate::runtime::inbox::Wake;
use crate::runtime::span::Span;
use crate::runtime::supervisor::ActorResult;

/// The actors of one connection that are currently running.
#[derive(Default)]
pub(super) struct RunningActors {
    /// The socket actor, which exists only while at least one join has an actor.
    supervisor: Option<ActorCell>,
    /// The number of joins that have an actor.
    join_count: usize,
}

struct SocketActor(Span);

struct SocketActorState {
    socket: Arc<PhoenixSocket>,
    stopped_when_idle: bool,
}

impl Drop for SocketActorState {
    fn drop(&mut self) {
        // If the actor stops for any reason other than being idle, the connection is closed.
        if !self.stopped_when_idle {
            self.socket.close(CloseCode::Undecodable, "internal error");
        }
    }
}

impl Actor for SocketActor {
    type Msg = Wake;
    type State = SocketActorState;
    type Arguments = Arc<PhoenixSocket>;

    async fn pre_start(
        &self,
        _myself: ActorRef<Wake>,
        socket: Arc<PhoenixSocket>,
    ) -> ActorResult<SocketActorState> {
        Ok(SocketActorState {
            socket,
            stopped_when_idle: false,
        })
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Wake>,
        event: SupervisionEvent,
        state: &mut SocketActorState,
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

        let mut actors = state.socket.running_actors.lock();
        actors.join_count -= 1;
        if actors.join_count == 0 {
            actors.supervisor = None;
            state.stopped_when_idle = true;
            myself.stop(None);
        }
        Ok(())
    }
}

/// The actor that finishes a join's pending handler and then handles the join's queued messages.
struct JoinHandlerActor;

struct JoinHandlerState {
    socket: Arc<PhoenixSocket>,
    join: Arc<JoinActor>,
    handler: Option<HandlerFuture>,
    is_done: bool,
    /// The socket's span.
    span: Span,
}

impl Drop for JoinHandlerState {
    fn drop(&mut self) {
        // The actor panicked or was stopped by its supervisor.
        if !self.is_done {
            self.socket.join_crashed(&self.join);
        }
    }
}

impl Actor for JoinHandlerActor {
    type Msg = Wake;
    type State = JoinHandlerState;
    type Arguments = JoinHandlerState;

    async fn pre_start(
        &self,
        _myself: ActorRef<Wake>,
        state: JoinHandlerState,
    ) -> ActorResult<JoinHandlerState> {
        Ok(state)
    }

    /// Runs the join's handlers. This is not done in `pre_start`, because a crash in `pre_start` is
    /// not reported to the supervisor.
    async fn post_start(
        &self,
        myself: ActorRef<Wake>,
        state: &mut JoinHandlerState,
    ) -> ActorResult {
        while let Some(handler) = state.handler.take() {
            let channel = state.span.instrument(handler).await;
            state.handler = state.join.handle_next(&state.socket, channel);
        }
        state.is_done = true;
        myself.stop(None);
        Ok(())
    }
}

impl PhoenixSocket {
    /// Spawns an actor to continue a join's pending handler.
    pub(super) fn continue_in_actor(
        self: &Arc<Self>,
        join: &Arc<JoinActor>,
        handler: HandlerFuture,
    ) {
        let state = JoinHandlerState {
            socket: self.clone(),
            join: join.clone(),
            handler: Some(handler),
            is_done: false,
            span: Span::current(),
        };

        let mut actors = self.running_actors.lock();
        let Some(supervisor) = actors
            .supervisor
            .clone()
            .or_else(|| spawn_actor(self.clone()))
        else {
            drop(actors);
            // The node is shutting down. Dropping the state ends the join.
            drop(state);
            return;
        };

        actors.supervisor = Some(supervisor.clone());
        // Hold the lock until `join_count` includes the new actor. Otherwise, the supervisor could
        // stop after the actor is spawned but before it is counted.
        if ActorRuntime::spawn_linked_instant(None, JoinHandlerActor, state, supervisor).is_ok() {
            actors.join_count += 1;
        }
    }

    /// Reports a crashed join to its client. Other joins are unaffected.
    pub(super) fn join_crashed(&self, join: &JoinActor) {
        let unhandled_messages = join.crash();
        let is_joined = self.remove_join(join.subscriber.id()).is_some();
        if join.subscriber.is_pending() {
            let reference = join.subscriber.push_ref().clone();
            join.subscriber
                .refuse(&reference, &Refusal::new(ErrorCode::JoinCrashed).response());
        } else if is_joined {
            join.subscriber.fail(ErrorCode::ChannelCrash.reason());
        } else {
            // The client has either joined the topic again or asked to leave it. In both cases, the
            // reply tells the client that this join has ended, so no error needs to be sent.
            join.subscriber.close_silently();
        }

        for message in unhandled_messages {
            if let JoinMessage::Leave {
                refs: (join_ref, reference),
                permit: _permit,
            } = message
            {
                self.reply_to_leave(
                    (&join_ref, &reference),
                    Some(join.subscriber.topic_for_client()),
                );
            }
        }
    }
}

fn spawn_actor(socket: Arc<PhoenixSocket>) -> Option<ActorCell> {
    let supervisor = socket.core.sockets.supervisor()?;
    let (actor, _) =
        ActorRuntime::spawn_linked_instant(None, SocketActor(Span::current()), socket, supervisor)
            .ok()?;
    Some(actor.get_cell())
}
