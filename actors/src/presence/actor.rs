//! The presence actor, woken by its inbox and by timers.
//!
//! A *tick* is the timer that triggers a flush.

use std::sync::Arc;

use ractor::ActorRef;

use super::Presence;
use crate::runtime::inbox::Wake;
use crate::runtime::inbox_actor::InboxProcessor;

impl InboxProcessor for Presence {
    const NAME: &'static str = "presence";

    fn attach(&self, actor: ActorRef<Wake>) {
        // After a restart, a tick that the previous actor scheduled will never arrive, so stop
        // waiting for it.
        self.state.lock().tick_pending = false;
        self.inbox.attach(actor);
        // The actor may have unflushed changes from before a restart.
        self.inbox.wake_anyway();
    }

    async fn drain_inbox(self: &Arc<Self>, actor: &ActorRef<Wake>, wake: Wake) {
        // The callbacks run after the lock is released, because they may call back into presence.
        for callback in self.apply_pending(actor, &wake) {
            callback();
        }
    }
}
