//! The root supervisor of a node restarts crashed children. One that crashes too often stops the supervisor and the
//! node, so that the process manager notices and restarts it. Below it, a [`DynamicSupervisor`] contains the crashes of
//! its own children.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::RwLock;
use ractor::{Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, Message, SpawnErr, SupervisionEvent};

use super::inbox::Wake;
use crate::metric_definitions::Metrics;
use crate::ports::environment::Environment;

pub(crate) type Spawned = Pin<Box<dyn Future<Output = Result<ActorCell, SpawnErr>> + Send>>;

/// How to start or restart a child. Its state lives outside the actor and survives a crash.
pub struct ChildSpec {
    /// For logs and metrics.
    pub name: &'static str,
    /// Spawns the child, linked to the given supervisor.
    pub start: Box<dyn Fn(ActorCell) -> Spawned + Send + Sync>,
}

/// Crashes of one child within [`CRASH_WINDOW_MS`] after which the supervisor gives up.
const CRASHES_MAX: usize = 10;
/// See [`CRASHES_MAX`].
const CRASH_WINDOW_MS: u64 = 60_000;

pub enum Request {
    /// Starts and supervises a child. Replies once it is running.
    Start(ChildSpec, tokio::sync::oneshot::Sender<Result<ActorCell, SpawnErr>>),
}

impl Message for Request {}

pub struct Supervisor;

pub struct State {
    environment: Environment,
    metrics: Arc<Metrics>,
    children: HashMap<ActorId, Child>,
}

struct Child {
    spec: ChildSpec,
    crashed_at_ms: Vec<u64>,
}

pub struct Arguments {
    pub environment: Environment,
    pub metrics: Arc<Metrics>,
}

impl Actor for Supervisor {
    type Msg = Request;
    type State = State;
    type Arguments = Arguments;

    async fn pre_start(
        &self,
        _myself: ActorRef<Request>,
        Arguments { environment, metrics }: Arguments,
    ) -> Result<State, ActorProcessingErr> {
        Ok(State { environment, metrics, children: HashMap::new() })
    }

    async fn handle(
        &self,
        myself: ActorRef<Request>,
        Request::Start(spec, reply): Request,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let started = (spec.start)(myself.get_cell()).await;
        if let Ok(cell) = &started {
            state.children.insert(cell.get_id(), Child { spec, crashed_at_ms: Vec::new() });
        }
        let _caller_gone = reply.send(started);
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Request>,
        event: SupervisionEvent,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match event {
            SupervisionEvent::ActorFailed(cell, error) => {
                let Some(child) = state.children.remove(&cell.get_id()) else {
                    return Ok(());
                };
                tracing::error!(actor = child.spec.name, %error, "actor crashed; starting it again");
                state.metrics.crashes.get_or_create(&[("kind", child.spec.name)]).inc();
                restart(myself, child, state).await
            }
            SupervisionEvent::ActorTerminated(cell, _, _) => {
                state.children.remove(&cell.get_id());
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

async fn restart(
    myself: ActorRef<Request>,
    mut child: Child,
    state: &mut State,
) -> Result<(), ActorProcessingErr> {
    let now_ms = state.environment.monotonic_ms();
    child.crashed_at_ms.retain(|at| now_ms.saturating_sub(*at) < CRASH_WINDOW_MS);
    child.crashed_at_ms.push(now_ms);
    if child.crashed_at_ms.len() > CRASHES_MAX {
        return Err(format!("{} crashed {CRASHES_MAX} times within a minute", child.spec.name).into());
    }
    let cell = (child.spec.start)(myself.get_cell()).await?;
    state.children.insert(cell.get_id(), child);
    Ok(())
}

/// Asks the supervisor to start a child.
///
/// # Errors
/// The child did not start, or the supervisor is gone.
pub async fn start(supervisor: &ActorRef<Request>, spec: ChildSpec) -> Result<ActorCell, ActorProcessingErr> {
    let (reply, answer) = tokio::sync::oneshot::channel();
    supervisor.send_message(Request::Start(spec, reply)).map_err(|_| "the supervisor is gone")?;
    Ok(answer.await??)
}

/// Supervises actors of one kind without restarting them: a crashed one is started again on its next use.
pub struct DynamicSupervisor(Arc<DynamicSupervisorState>);

struct DynamicSupervisorState {
    /// The supervisor's name in logs.
    name: &'static str,
    /// The children's name in logs and metrics.
    kind: &'static str,
    cell: RwLock<Option<ActorCell>>,
    metrics: Arc<Metrics>,
}

impl DynamicSupervisor {
    /// Does not start the actor; see [`Self::child`]. `kind` labels the children in logs and metrics.
    #[must_use]
    pub fn new(name: &'static str, kind: &'static str, metrics: Arc<Metrics>) -> Self {
        Self(Arc::new(DynamicSupervisorState { name, kind, cell: RwLock::default(), metrics }))
    }

    #[must_use]
    pub fn child(&self) -> ChildSpec {
        let brooding = self.0.clone();
        let start = move |parent| -> Spawned {
            let brooding = brooding.clone();
            Box::pin(async move {
                let (actor, _) = Actor::spawn_linked(None, DynamicSupervisorActor, brooding, parent).await?;
                Ok(actor.get_cell())
            })
        };
        ChildSpec { name: self.0.name, start: Box::new(start) }
    }

    /// The actor to link children to; `None` until it has started.
    #[must_use]
    pub fn supervisor(&self) -> Option<ActorCell> {
        self.0.cell.read().clone()
    }
}

struct DynamicSupervisorActor;

impl Actor for DynamicSupervisorActor {
    type Msg = Wake;
    type State = Arc<DynamicSupervisorState>;
    type Arguments = Arc<DynamicSupervisorState>;

    async fn pre_start(
        &self,
        myself: ActorRef<Wake>,
        brooding: Arc<DynamicSupervisorState>,
    ) -> Result<Arc<DynamicSupervisorState>, ActorProcessingErr> {
        *brooding.cell.write() = Some(myself.get_cell());
        Ok(brooding)
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<Wake>,
        event: SupervisionEvent,
        brooding: &mut Arc<DynamicSupervisorState>,
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(_, error) = event {
            let kind = brooding.kind;
            tracing::error!(%error, kind, "an actor crashed");
            brooding.metrics.crashes.get_or_create(&[("kind", kind)]).inc();
        }
        Ok(())
    }
}
