//! Supervisors for actors. The root supervisor of a node restarts its children when they crash. If
//! a child crashes too often, the supervisor stops the node, so that the process manager notices
//! and restarts the process. Below the root, a [`DynamicSupervisor`] logs the crashes of
//! short-lived actors and keeps those crashes from spreading.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use muster_platform::environment::Environment;
use parking_lot::RwLock;
use ractor::{Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};

use super::inbox::Wake;
use crate::metric_definitions::Metrics;

/// The result of an actor's callback. An error crashes the actor.
pub type ActorResult<T = ()> = Result<T, ActorProcessingErr>;

type SpawnFuture = BoxFuture<'static, Result<ActorCell, SpawnErr>>;

/// Describes how to start or restart a child. The child's state lives outside the actor, so it
/// survives a crash.
pub struct ChildSpec {
    /// The child's name in logs and metrics.
    name: &'static str,
    /// Spawns the child, linked to the given supervisor.
    start: Box<dyn Fn(ActorCell) -> SpawnFuture + Send + Sync>,
}

impl ChildSpec {
    pub fn new<A: Actor<Arguments: Clone + Sync>>(
        name: &'static str,
        actor: fn() -> A,
        state: A::Arguments,
    ) -> Self {
        let start = move |supervisor| -> SpawnFuture {
            let spawned = Actor::spawn_linked(None, actor(), state.clone(), supervisor);
            Box::pin(async move { Ok(spawned.await?.0.get_cell()) })
        };
        Self {
            name,
            start: Box::new(start),
        }
    }
}

/// The supervisor gives up if one child crashes more often than this within [`CRASH_WINDOW_MS`].
const CRASHES_MAX: usize = 10;
const CRASH_WINDOW_MS: u64 = 60_000;

pub struct Supervisor {
    pub environment: Environment,
    pub metrics: Arc<Metrics>,
}

pub struct SupervisedChild {
    spec: ChildSpec,
    crashed_at_ms: Vec<u64>,
}

impl Actor for Supervisor {
    type Msg = Wake;
    type State = HashMap<ActorId, SupervisedChild>;
    type Arguments = Vec<ChildSpec>;

    async fn pre_start(
        &self,
        myself: ActorRef<Wake>,
        specs: Vec<ChildSpec>,
    ) -> ActorResult<Self::State> {
        let mut children = HashMap::new();
        for spec in specs {
            let cell = (spec.start)(myself.get_cell()).await?;
            children.insert(
                cell.get_id(),
                SupervisedChild {
                    spec,
                    crashed_at_ms: Vec::new(),
                },
            );
        }

        Ok(children)
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Wake>,
        event: SupervisionEvent,
        children: &mut Self::State,
    ) -> ActorResult {
        let SupervisionEvent::ActorFailed(cell, error) = event else {
            return Ok(());
        };
        let Some(mut child) = children.remove(&cell.get_id()) else {
            return Ok(());
        };

        tracing::error!(actor = child.spec.name, %error, "actor crashed; starting it again");
        self.metrics
            .crashes
            .get_or_create(&[("kind", child.spec.name)])
            .inc();
        let now_ms = self.environment.monotonic_ms();
        child
            .crashed_at_ms
            .retain(|at| now_ms.saturating_sub(*at) < CRASH_WINDOW_MS);
        child.crashed_at_ms.push(now_ms);
        if child.crashed_at_ms.len() > CRASHES_MAX {
            return Err(format!(
                "{} crashed {CRASHES_MAX} times within a minute",
                child.spec.name
            )
            .into());
        }

        let cell = (child.spec.start)(myself.get_cell()).await?;
        children.insert(cell.get_id(), child);
        Ok(())
    }
}

/// Supervises actors of one kind without restarting them. A crashed actor is started again when it
/// is next needed.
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
    /// Creates the supervisor without starting its actor, which is started from [`Self::child`].
    /// `kind` labels the supervised actors in logs and metrics.
    #[must_use]
    pub fn new(name: &'static str, kind: &'static str, metrics: Arc<Metrics>) -> Self {
        Self(Arc::new(DynamicSupervisorState {
            name,
            kind,
            cell: RwLock::default(),
            metrics,
        }))
    }

    #[must_use]
    pub fn child(&self) -> ChildSpec {
        ChildSpec::new(self.0.name, || DynamicSupervisorActor, self.0.clone())
    }

    /// Returns the actor to link children to, or `None` if the actor has not started yet.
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
        state: Arc<DynamicSupervisorState>,
    ) -> ActorResult<Arc<DynamicSupervisorState>> {
        *state.cell.write() = Some(myself.get_cell());
        Ok(state)
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<Wake>,
        event: SupervisionEvent,
        state: &mut Arc<DynamicSupervisorState>,
    ) -> ActorResult {
        if let SupervisionEvent::ActorFailed(_, error) = event {
            let kind = state.kind;
            tracing::error!(%error, kind, "an actor crashed");
            state.metrics.crashes.get_or_create(&[("kind", kind)]).inc();
        }
        Ok(())
    }
}
