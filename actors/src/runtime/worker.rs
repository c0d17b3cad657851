//! Actors that only drain an inbox. Their state outlives them, so a crash loses only the current batch.

use std::marker::PhantomData;
use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};

use super::inbox::Wake;
use super::supervisor::{ChildSpec, Spawned};

/// State with an inbox that an actor drains.
pub(crate) trait Worker: Send + Sync + 'static {
    /// For logs and metrics.
    const NAME: &'static str;

    /// Attaches the actor to the inbox; see [`crate::runtime::inbox::Inbox::attach`].
    fn attach(&self, actor: ActorRef<Wake>);

    /// Processes all pending items.
    fn drain_inbox(&self) -> impl Future<Output = ()> + Send;
}

/// The child spec of the actor that runs `worker`.
pub(crate) fn child<W: Worker>(worker: &Arc<W>) -> ChildSpec {
    let worker = worker.clone();
    let start = move |supervisor| -> Spawned {
        let worker = worker.clone();
        Box::pin(async move {
            let (actor, _) = Actor::spawn_linked(None, WorkerActor(PhantomData), worker, supervisor).await?;
            Ok(actor.get_cell())
        })
    };
    ChildSpec { name: W::NAME, start: Box::new(start) }
}

struct WorkerActor<W>(PhantomData<W>);

impl<W: Worker> Actor for WorkerActor<W> {
    type Msg = Wake;
    type State = Arc<W>;
    type Arguments = Arc<W>;

    async fn pre_start(&self, myself: ActorRef<Wake>, worker: Arc<W>) -> Result<Arc<W>, ActorProcessingErr> {
        worker.attach(myself);
        Ok(worker)
    }

    async fn handle(
        &self,
        _myself: ActorRef<Wake>,
        _wake: Wake,
        worker: &mut Arc<W>,
    ) -> Result<(), ActorProcessingErr> {
        worker.drain_inbox().await;
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<Wake>,
        _event: SupervisionEvent,
        _worker: &mut Arc<W>,
    ) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}
