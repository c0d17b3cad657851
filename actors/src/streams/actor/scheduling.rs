//! Decides who processes a stream's queued commands. One round of processing is called a *pass*. A
//! pass runs either in the stream's actor, or *inline*, in the caller that has just queued a
//! command. An inline pass saves waking the actor.
//!
//! Between passes, the stream's state is *parked*, which means that it is stored in the stream's
//! handle where any thread can take it. Within an [`inline`] scope, the caller takes the state and
//! polls the pass once, which is enough for nearly every chunk.
//!
//! The actor runs the timers, finishes any pass that has to wait, and handles streams with many
//! readers. A panic in an inline pass is raised again in the actor, so that only the actor crashes.

use std::any::Any;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use muster_platform::inline;
use muster_protocol::cluster::stream_ownership::OwnershipEvent;
use ractor::{Actor, ActorRef};

use super::{LoadedStream, StreamArguments};
use crate::egress::batch;
use crate::runtime::inbox::{PushError, Wake};
use crate::runtime::span::Span;
use crate::runtime::supervisor::ActorResult;
use crate::streams::StreamHandle;
use crate::streams::command::StreamCommand;
use crate::streams::registry::StreamRegistry;

/// A stream with more readers than this is never processed inline. Writing to all its readers would
/// delay the caller, which may be serving many other connections.
const INLINE_READERS_MAX: usize = 16;

thread_local! {
    /// The streams whose passes run when this thread's inline scope ends.
    static DEFERRED_STREAMS: RefCell<Vec<Arc<StreamHandle>>> = const { RefCell::new(Vec::new()) };
}

fn run_deferred_passes() {
    batch::scope(|| {
        for stream in DEFERRED_STREAMS.take() {
            stream.run_inline();
        }
    });
}

/// A stream's state between passes.
#[derive(Default)]
pub(in crate::streams) enum ParkedStream {
    /// The actor has taken the state, or has stopped.
    #[default]
    Taken,
    Idle(Box<LoadedStream>),
    /// An inline pass that could not complete without waiting. The actor will finish it.
    Waiting(Pin<Box<dyn Future<Output = Box<LoadedStream>> + Send>>),
    /// The panic payload of an inline pass.
    Crashed(Box<dyn Any + Send>),
}

impl StreamHandle {
    /// Queues a producer's chunk.
    #[allow(
        clippy::result_large_err,
        reason = "the command is handed back, and boxing it would cost every chunk"
    )]
    pub(in crate::streams) fn queue_chunk(
        self: &Arc<Self>,
        command: StreamCommand,
    ) -> Result<(), PushError<StreamCommand>> {
        if !inline::is_open() {
            return self.inbox.push(command);
        }
        // `push_and_claim` returns `true` if this thread is now responsible for processing the
        // inbox.
        if self.inbox.push_and_claim(command)? {
            self.defer_pass();
        }
        Ok(())
    }

    /// Queues a command even if the queue is full. Reads and task updates are processed inline, on
    /// the caller's thread, so the caller must not hold any lock.
    #[allow(clippy::result_large_err, reason = "as for `queue_chunk`")]
    pub(in crate::streams) fn send(
        self: &Arc<Self>,
        command: StreamCommand,
    ) -> Result<(), PushError<StreamCommand>> {
        if !matches!(
            command,
            StreamCommand::Read { .. } | StreamCommand::TaskUpdated { .. }
        ) {
            return self.inbox.push_always(command);
        }
        self.inbox.push_quietly(command)?;
        inline::scope(|| self.process_queued());
        Ok(())
    }

    /// Returns whether the stream is idle and the store has all of its chunks.
    pub(in crate::streams) fn is_flushed(&self) -> bool {
        let Some(parked) = self.parked.try_lock() else {
            return false;
        };
        matches!(&*parked, ParkedStream::Idle(stream) if stream.is_flushed())
            && self.inbox.is_empty()
    }

    /// Triggers the processing of commands that were queued without waking the actor.
    pub(in crate::streams) fn process_queued(self: &Arc<Self>) {
        if !inline::is_open() {
            self.inbox.wake();
        } else if self.inbox.claim() {
            self.defer_pass();
        }
    }

    /// Runs a pass when the open inline scope ends.
    fn defer_pass(self: &Arc<Self>) {
        DEFERRED_STREAMS.with_borrow_mut(|streams| {
            if streams.is_empty() {
                inline::defer(run_deferred_passes);
            }
            streams.push(self.clone());
        });
    }

    fn run_inline(self: Arc<Self>) {
        // If another thread has the state, `hand_over` wakes the actor to process the commands
        // instead.
        let Some(mut parked) = self.parked.try_lock() else {
            return self.inbox.hand_over();
        };

        let mut stream = match std::mem::take(&mut *parked) {
            ParkedStream::Idle(stream) if stream.readers.len() <= INLINE_READERS_MAX => stream,
            other => {
                *parked = other;
                return self.inbox.hand_over();
            }
        };

        let span = Span::Task(self.task);
        let mut pass = Box::pin(async move {
            span.instrument(stream.run_pass()).await;
            stream
        });
        *parked = match catch_unwind(AssertUnwindSafe(|| {
            pass.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        })) {
            Ok(Poll::Ready(stream)) => ParkedStream::Idle(stream),
            Ok(Poll::Pending) => ParkedStream::Waiting(pass),
            Err(panic) => ParkedStream::Crashed(panic),
        };

        if !matches!(*parked, ParkedStream::Idle(_)) {
            drop(parked);
            self.inbox.wake_anyway();
        }
    }
}

pub(in crate::streams) struct StreamActor;

/// Ties a stream's state to its actor. However the actor stops, the state is dropped. Readers and
/// producers then get errors, and the next use reopens the stream from the store.
pub(in crate::streams) struct StreamGuard {
    handle: Arc<StreamHandle>,
    registry: Arc<StreamRegistry>,
    /// Holds the stream's state while the actor starts. The state then moves to the stream's
    /// handle.
    starting: Option<Box<LoadedStream>>,
}

impl StreamGuard {
    /// Takes the stream's state out of its handle. If an inline pass was left unfinished, finishes
    /// it first. Blocks while another thread is running a pass.
    async fn take(&self) -> Option<Box<LoadedStream>> {
        let parked = std::mem::take(&mut *self.handle.parked.lock());
        match parked {
            ParkedStream::Taken => None,
            ParkedStream::Idle(stream) => Some(stream),
            ParkedStream::Waiting(pass) => Some(pass.await),
            ParkedStream::Crashed(panic) => resume_unwind(panic),
        }
    }

    fn park(&self, stream: Box<LoadedStream>) {
        *self.handle.parked.lock() = ParkedStream::Idle(stream);
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.registry.forget(&self.handle);
        drop(self.handle.inbox.close());
        let parked = std::mem::take(&mut *self.handle.parked.lock());
        drop(parked);
    }
}

impl Actor for StreamActor {
    type Msg = Wake;
    type State = StreamGuard;
    type Arguments = StreamArguments;

    async fn pre_start(
        &self,
        actor: ActorRef<Wake>,
        arguments: StreamArguments,
    ) -> ActorResult<StreamGuard> {
        let handle = arguments.handle.clone();
        let registry = arguments.registry.clone();
        let starting = Some(Box::new(LoadedStream::new(actor, arguments)));

        Ok(StreamGuard {
            handle,
            registry,
            starting,
        })
    }

    async fn post_start(&self, myself: ActorRef<Wake>, guard: &mut StreamGuard) -> ActorResult {
        let Some(mut stream) = guard.starting.take() else {
            return Ok(());
        };
        guard.handle.inbox.attach(myself);
        stream.schedule_tick();
        Span::Task(guard.handle.task).in_scope(|| {
            stream.delivery().read_stall();
            stream.apply(OwnershipEvent::Opened);
        });
        guard.park(stream);
        Ok(())
    }

    async fn handle(
        &self,
        _myself: ActorRef<Wake>,
        wake: Wake,
        guard: &mut StreamGuard,
    ) -> ActorResult {
        let Some(mut stream) = guard.take().await else {
            return Ok(());
        };

        // A tick also processes the queue, because some commands are queued without waking the
        // actor.
        Span::Task(guard.handle.task)
            .instrument(stream.run_pass())
            .await;
        match wake {
            Wake::Work => {
                guard.registry.context.metrics.wakeups.stream_by_task.inc();
            }
            Wake::Tick => Span::Task(guard.handle.task).in_scope(|| stream.tick()),
        }

        guard.park(stream);
        Ok(())
    }

    /// Finishes any inline pass that was left for this actor to complete. This matters because a
    /// pass can stop the actor and still have work to do afterwards.
    async fn post_stop(&self, _myself: ActorRef<Wake>, guard: &mut StreamGuard) -> ActorResult {
        drop(guard.take().await);
        Ok(())
    }
}
