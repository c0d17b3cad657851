//! Bounds a stream's memory, and stops its actor when the stream is unused or no longer matches the
//! store. The next use of the stream reopens it from the store.

use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::cluster::stream_ownership::OwnershipEvent;

use super::LoadedStream;
use crate::runtime::inbox::Wake;
use crate::streams::command::StreamCommand;

/// The interval between checks for stalled readers and an idle stream.
const TICK_INTERVAL: Duration = Duration::from_secs(5);

impl LoadedStream {
    pub(super) fn evict_chunks(&mut self) {
        let limits = self.io.registry.memory_limits();
        self.ownership.replica_mut().log.trim(limits);
        self.count_bytes();
    }

    pub(super) fn count_bytes(&mut self) {
        let bytes = self.ownership.replica().log.bytes();
        if bytes != self.counted_bytes {
            self.io.registry.count_bytes(self.counted_bytes, bytes);
            self.counted_bytes = bytes;
        }
    }

    pub(super) fn schedule_tick(&self) {
        self.actor.send_after(TICK_INTERVAL, || Wake::Tick);
    }

    /// Drops the readers that have stopped reading, and unloads the stream if it has been idle for
    /// long enough.
    pub(super) fn tick(&mut self) {
        let now_ms = self.io.now_ms();
        self.readers.drop_stalled(self.io.context(), now_ms);
        self.apply(OwnershipEvent::Tick);

        let idle_ms = now_ms.saturating_sub(self.active_at_ms);
        if idle_ms >= self.idle_ms_max() {
            self.unload_if_unused();
        }
        if !self.is_closed {
            self.schedule_tick();
        }
    }

    fn idle_ms_max(&self) -> u64 {
        let registry = &self.io.registry;
        let limits = &registry.context.limits;
        match &self.task.outcome {
            // The limit on stream memory does not count results, so a large one is not kept.
            Some(outcome) if outcome.document.as_bytes().len() > limits.stream_buffer_bytes_max => {
                0
            }
            // One user could otherwise fill the node by opening many streams and leaving them idle.
            _ if registry.live.lock().len() > limits.streams_live_max / 2 => {
                registry.settings.idle_unload_ms / 4
            }
            Some(_) => registry.settings.finished_replay_ms,
            None => registry.settings.idle_unload_ms,
        }
    }

    /// Returns whether no client on this node is waiting for anything from the stream.
    pub(super) fn is_unused_here(&self) -> bool {
        self.readers.have_all_finished()
            && self.io.handle.tail.receiver_count() == 0
            && !self.writer.has_waiting_acks()
            && self.deferred.is_empty()
    }

    pub(super) fn unload_if_unused(&mut self) {
        if self.is_closed || !self.is_unused_here() || self.ownership.is_busy() {
            return;
        }

        // The stream can be reopened as soon as its inbox is closed, so the witness is saved first.
        self.save_witness();
        if self.io.handle.inbox.close_if_empty() {
            self.readers.release_all();
            self.stop();
        }
    }

    /// Stops the actor, and sends this error to all waiting producers and readers. Producers then
    /// retry, and readers rejoin.
    pub(super) fn close(&mut self, code: ErrorCode) {
        if self.is_closed {
            return;
        }

        // A commit's callback acknowledges its chunks, so the witness must cover the commits whose
        // results are still queued.
        let queued_commands = self.io.handle.inbox.take();
        for command in &queued_commands {
            if let StreamCommand::Stored {
                last_seq,
                result: Ok(()),
            } = command
            {
                self.ownership.replica_mut().log.confirm(*last_seq);
            }
        }
        if code != ErrorCode::NotFound {
            self.save_witness();
        }

        self.fail_clients(code);
        for command in queued_commands {
            command.refuse(&code.into());
        }
    }

    /// Reports that the store has lost chunks which this node has delivered or acknowledged. The
    /// readers must discard what they have, and then read the stored stream from its start.
    pub(super) fn close_after_loss(&mut self) {
        let witness = self.ownership.witness();
        self.io.registry.report_loss(&self.task.record, &witness);

        self.readers.rewind_all();
        self.readers.announce_rewind();
        let tail = &self.io.handle.tail;
        tail.send_modify(|tail| tail.is_rewound = true);
        self.fail_clients(ErrorCode::StoreUnavailable);
    }

    fn fail_clients(&mut self, code: ErrorCode) {
        // A client that reacts to its error must not find this actor any more.
        self.io.registry.forget(&self.io.handle);
        let refusal = Refusal::from(code);
        self.writer.refuse_acks(u64::MAX, &refusal);
        self.readers.fail_all(code);
        self.deferred.refuse_all(&refusal);
        for command in self.io.handle.inbox.close() {
            command.refuse(&refusal);
        }
        self.stop();
    }

    fn stop(&mut self) {
        self.io.registry.forget(&self.io.handle);
        self.apply(OwnershipEvent::Unloading);
        self.is_closed = true;
        self.actor.stop(None);
    }

    /// Keeps what this node knows of an open task's chunks. A failover often makes a write fail,
    /// which closes the stream before the loss can be seen. The work queue remembers the endings.
    fn save_witness(&self) {
        if self.task.has_ended() {
            return;
        }

        let registry = &self.io.registry;
        let task = self.task.record.id;
        registry.save_witness(task, self.ownership.witness());
        // The era is read afterwards, because the check for a new era may have missed this witness.
        if !self.ownership.is_checked_in(registry.context.history.era()) {
            registry.check_saved_witness_later(task);
        }
    }
}

impl Drop for LoadedStream {
    fn drop(&mut self) {
        if !self.is_closed {
            self.save_witness();
        }

        // When a reader is dropped, its client is told that the stream has crashed. The client's
        // next request must reopen the stream, so the stream is unregistered before that.
        let registry = &self.io.registry;
        registry.forget(&self.io.handle);
        registry.context.metrics.streams.dec();
        registry.count_bytes(self.counted_bytes, 0);
    }
}
