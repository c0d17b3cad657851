//! The presence actor, woken by its inbox and by timers.

use std::sync::Arc;

use ractor::{Actor, ActorRef};

use super::Presence;
use crate::runtime::inbox::Wake;
use crate::runtime::supervisor::ActorResult;

pub(super) struct PresenceActor;

impl Actor for PresenceActor {
    type Msg = Wake;
    type State = Arc<Presence>;
    type Arguments = Arc<Presence>;

    async fn pre_start(&self, myself: ActorRef<Wake>, presence: Arc<Presence>) -> ActorResult<Arc<Presence>> {
        // A tick scheduled before a restart never arrives.
        presence.state.lock().tick_pending = false;
        presence.inbox.attach(myself.clone());
        // Flush changes left over from before a restart.
        let _mine = myself.send_message(Wake::Work);
        Ok(presence)
    }

    async fn handle(&self, myself: ActorRef<Wake>, wake: Wake, presence: &mut Arc<Presence>) -> ActorResult {
        presence.work(&myself, &wake);
        Ok(())
    }
}
