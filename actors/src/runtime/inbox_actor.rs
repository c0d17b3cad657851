//! A generic actor that does nothing but process the items in an inbox. Its state outlives the
//! actor, so a crash loses only the items that were being processed.

use std::marker::PhantomData;
use std::sync::Arc;

use ractor::{Actor, ActorRef};

use super::inbox::Wake;
use super::supervisor::{ActorResult, ChildSpec};

/// State with an inbox that an actor drains.
pub(crate) trait InboxProcessor: Send + Sync + 'static {
    /// The actor's name in logs and metrics.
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

/// Returns the child spec of the actor that runs `processor`.
pub(crate) fn child<W: InboxProcessor>(processor: &Arc<W>) -> ChildSpec {
    ChildSpec::new(W::NAME, || InboxActor(PhantomData), processor.clone())
}

struct InboxActor<W>(PhantomData<W>);

impl<W: InboxProcessor> Actor for InboxActor<W> {
    type Msg = Wake;
    type State = Arc<W>;
    type Arguments = Arc<W>;

    async fn pre_start(&self, myself: ActorRef<Wake>, processor: Arc<W>) -> ActorResult<Arc<W>> {
        processor.attach(myself);
        Ok(processor)
    }

    async fn handle(
        &self,
        myself: ActorRef<Wake>,
        wake: Wake,
        processor: &mut Arc<W>,
    ) -> ActorResult {
        processor.drain_inbox(&myself, wake).await;
        Ok(())
    }
}
