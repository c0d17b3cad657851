//! Actors that only drain an inbox. Their state outlives them, so a crash loses only the current
//! batch.

use std::marker::PhantomData;
use std::sync::Arc;

use ractor::{Actor, ActorRef};

use super::inbox::Wake;
use super::supervisor::{ActorResult, ChildSpec};

/// State with an inbox that an actor drains.
pub(crate) trait Worker: Send + Sync + 'static {
    /// For logs and metrics.
    const NAME: &'static str;

    /// Attaches the actor to the inbox; see [`crate::runtime::inbox::Inbox::attach`].
    fn attach(&self, actor: ActorRef<Wake>);

    /// Processes all pending items.
    fn drain_inbox(
        self: &Arc<Self>,
        actor: &ActorRef<Wake>,
        wake: Wake,
    ) -> impl Future<Output = ()> + Send;
}

/// The child spec of the actor that runs `worker`.
pub(crate) fn child<W: Worker>(worker: &Arc<W>) -> ChildSpec {
    ChildSpec::new(W::NAME, || WorkerActor(PhantomData), worker.clone())
}

struct WorkerActor<W>(PhantomData<W>);

impl<W: Worker> Actor for WorkerActor<W> {
    type Msg = Wake;
    type State = Arc<W>;
    type Arguments = Arc<W>;

    async fn pre_start(&self, myself: ActorRef<Wake>, worker: Arc<W>) -> ActorResult<Arc<W>> {
        worker.attach(myself);
        Ok(worker)
    }

    async fn handle(&self, myself: ActorRef<Wake>, wake: Wake, worker: &mut Arc<W>) -> ActorResult {
        worker.drain_inbox(&myself, wake).await;
        Ok(())
    }
}
