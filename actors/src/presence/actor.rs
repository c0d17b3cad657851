//! The presence actor, woken by its inbox and by timers.

use std::sync::Arc;

use ractor::ActorRef;

use super::Presence;
use crate::runtime::inbox::Wake;
use crate::runtime::worker::Worker;

impl Worker for Presence {
    const NAME: &'static str = "presence";

    fn attach(&self, actor: ActorRef<Wake>) {
        // A tick scheduled before a restart never arrives.
        self.state.lock().tick_pending = false;
        self.inbox.attach(actor);
        // Flush changes left over from before a restart.
        self.inbox.wake_anyway();
    }

    async fn drain_inbox(self: &Arc<Self>, actor: &ActorRef<Wake>, wake: Wake) {
        // Run the callbacks outside the lock: they may call back into presence.
        self.apply_pending(actor, &wake)
            .into_iter()
            .for_each(|call| call());
    }
}
