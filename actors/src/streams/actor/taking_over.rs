//! Makes this node the owner of a stream, which is the one node that writes it. Once the store has
//! confirmed this node's claim to ownership, the actor continues from the stored chunks and runs
//! the local requests that were waiting for an owner.
//!
//! A `StreamHead` is the stream's stored state and newest chunks. The *epoch* increases with each
//! change of owner, and a `seq` is a chunk's sequence number.

use std::sync::atomic::Ordering;

use muster_protocol::streams::chunk::Chunk;
use muster_protocol::tasks::record::TaskOutcome;
use ractor::ActorRef;

use super::forwarding::Waiting;
use super::owning::Owning;
use super::{Role, State};
use crate::ports::store::{StoreError, StreamHead};
use crate::runtime::inbox::Wake;

impl State {
    /// Handles the result of this node's claim.
    pub(super) fn claimed(
        &mut self,
        myself: &ActorRef<Wake>,
        follow: u64,
        result: Result<StreamHead, StoreError>,
    ) {
        let now_ms = self.registry.context.environment.monotonic_ms();
        let Role::Follower(following) = &mut self.role else {
            return;
        };
        // Each time this node tries to find or become the owner, it uses a new `follow` number.
        // Ignore a result that carries an older number.
        if following.follow != follow {
            return;
        }

        let head = match result {
            Ok(head) => head,
            Err(error) => {
                tracing::warn!(%error, task = %self.task.id, "cannot take over a stream, because a write to the store failed");
                self.look_again(myself, now_ms);
                return;
            }
        };

        let requests = std::mem::take(&mut following.requests);
        self.role = Role::Owner(Owning::default());
        self.epoch = head.epoch;
        self.handle
            .is_owned_here
            .store(head.epoch != 0, Ordering::Relaxed);

        // Use the task record from the claim only if it is not older than ours. The task may have
        // changed or ended since the claim was committed.
        if head.task.updated_at >= self.task.updated_at {
            self.task = head.task;
        }

        self.producer.node = head.producer_node;
        self.ending = TaskOutcome::from_task(&self.task);
        self.stored_from = head.first_seq;
        self.go_on_from_store(head.last_seq, head.newest_chunks);
        // The task's agents may have changed, so close the readers that have lost access.
        self.parties_changed();
        self.catch_up_all_readers();
        self.count_bytes();

        // The requests that were forwarded to the former owner now run here, ahead of the other
        // deferred (`held`) commands.
        let waiting = requests.into_iter().filter_map(Waiting::into_command);
        self.held.splice(0..0, waiting);
        self.run_held_again = true;

        // Membership may have changed during the claim.
        self.examine(myself);
    }

    /// Advances the log to the store's `last_seq`, and adds the chunks in `newest` that the log
    /// does not have yet.
    pub(super) fn go_on_from_store(&mut self, last_seq: u64, newest: Vec<Chunk>) {
        let first = newest.first().map_or(last_seq + 1, |chunk| chunk.seq);
        self.log.skip_to(first - 1);
        for chunk in newest {
            // Skips chunks that the log already has.
            self.log.append_durable(chunk);
        }
        self.shown_seq = self.log.last_seq();
    }
}
