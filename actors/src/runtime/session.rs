//! Records that several parties change (negotiations, payment channels, teams): one actor for each
//! record in use on this node.
//!
//! The actor passes commands one at a time to a pure function ([`Rules::decide`]) and commits the
//! result before publishing it. Several nodes may run an actor for the same record: writes are
//! compare-and-set, and the loser ([`StoreError::Conflict`]) reads again and decides again. So no
//! node owns a record and nothing moves when one fails. Streams have owners because they cannot
//! afford a read per chunk.

mod actor;

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limit;
use parking_lot::Mutex;
use ractor::Actor;

use self::actor::SessionActor;
use super::inbox::{Inbox, Refused};
use super::reply::Reply;
use super::supervisor::{ChildSpec, DynamicSupervisor};
use crate::metric_definitions::Metrics;
use crate::ports::environment::Environment;
use crate::ports::store::StoreResult;
use crate::runtime::failure_log::FailureLog;
use crate::runtime::span::Span;

/// Defines a kind of record and its state transitions.
#[async_trait]
pub trait Rules: Send + Sync + 'static {
    type Id: Copy + Eq + Hash + Debug + Send + Sync + 'static;
    /// The full state, including the version used for compare-and-set.
    type Record: Clone + Send + Sync + 'static;
    type Command: Send + Sync + 'static;
    /// The effect of a command, to be stored and then published.
    type Change: Send + Sync + 'static;
    /// The reply to the caller.
    type Answer: Send + 'static;

    /// For logs and metrics.
    const NAME: &'static str;

    async fn load(&self, id: Self::Id) -> StoreResult<Self::Record>;

    /// Computes a command's effect and reply. Must be pure.
    fn decide(
        &self,
        record: &Self::Record,
        command: &Self::Command,
        now: Timestamp,
    ) -> Decision<Self>;

    /// Stores a change if the record still matches `before`. Returns the updated record.
    ///
    /// # Errors
    /// [`crate::ports::store::StoreError::Conflict`]: it has changed since it was read.
    async fn save(&self, before: &Self::Record, change: &Self::Change)
    -> StoreResult<Self::Record>;

    /// Notifies the parties of a committed change.
    fn tell(&self, after: &Self::Record, change: &Self::Change);

    /// Records with a deadline that has passed, oldest first.
    async fn due(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<Self::Id>>;

    /// The command to run on each record returned by [`Self::due`].
    fn when_due(&self) -> Self::Command;
}

pub struct Decision<R: Rules + ?Sized> {
    /// The change to store, if any. A rejected command may also have one.
    pub change: Option<R::Change>,
    /// Sent to the caller once the change is stored.
    pub answer: Result<R::Answer, Refusal>,
}

impl<R: Rules + ?Sized> Decision<R> {
    #[must_use]
    pub const fn unchanged(answer: R::Answer) -> Self {
        Self {
            change: None,
            answer: Ok(answer),
        }
    }

    /// Rejects the command without changing the record.
    pub fn refused(refusal: impl Into<Refusal>) -> Self {
        Self {
            change: None,
            answer: Err(refusal.into()),
        }
    }

    #[must_use]
    pub const fn changed(change: R::Change, answer: R::Answer) -> Self {
        Self {
            change: Some(change),
            answer: Ok(answer),
        }
    }
}

/// Maximum pending commands per record.
const INBOX_COMMANDS_MAX: usize = 256;
/// Maximum due records per sweep.
const DUE_AT_ONCE: usize = 1_000;

/// Maximum records that a sweep processes concurrently.
const SWEPT_AT_ONCE: usize = 64;

/// A command and its reply channel.
struct PendingCommand<R: Rules> {
    command: R::Command,
    reply: Reply<R::Answer>,
    span: Span,
}

/// One record's inbox.
type Waiting<R> = Arc<Inbox<PendingCommand<R>>>;

/// The records of one kind that have an actor on this node.
struct Registry<R: Rules> {
    rules: R,
    live: Mutex<HashMap<R::Id, Waiting<R>>>,
    live_max: Limit,
    dynamic_supervisor: DynamicSupervisor,
    environment: Environment,
}

/// Routes commands to the actors of one kind of record.
pub struct Sessions<R: Rules>(Arc<Registry<R>>);

impl<R: Rules> Sessions<R> {
    /// `live_max` limits the concurrent actors on this node.
    pub fn new(rules: R, live_max: Limit, environment: Environment, metrics: Arc<Metrics>) -> Self {
        let dynamic_supervisor = DynamicSupervisor::new(R::NAME, R::NAME, metrics);
        Self(Arc::new(Registry {
            rules,
            live: Mutex::default(),
            live_max,
            dynamic_supervisor,
            environment,
        }))
    }

    /// The child spec of these actors' supervisor.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.0.dynamic_supervisor.child()
    }

    #[must_use]
    pub fn rules(&self) -> &R {
        &self.0.rules
    }

    /// Reads a record from the store, bypassing its actor.
    ///
    /// # Errors
    /// `not_found`, or the store cannot be read.
    pub async fn read(&self, id: R::Id) -> Result<R::Record, Refusal> {
        self.0.rules.load(id).await.map_err(Refusal::from)
    }

    /// Runs a command on a record, starting its actor if needed.
    ///
    /// # Errors
    /// Rejected by the rules; `not_found`; `overloaded` if the inbox is full or too many actors are
    /// live; the store is unavailable.
    pub async fn ask(&self, id: R::Id, command: R::Command) -> Result<R::Answer, Refusal> {
        let (reply, answer) = Reply::channel();
        let mut asked = PendingCommand {
            command,
            reply,
            span: Span::current(),
        };

        loop {
            let (inbox, is_new) = self.inbox(id)?;
            let pushed = inbox.push(asked);
            if is_new {
                self.start(id, &inbox).await?;
            }

            match pushed {
                Ok(()) => break,
                Err(Refused::Full(_)) => return Err(ErrorCode::Overloaded.into()),
                // The actor has just stopped: retry with a new one.
                Err(Refused::Closed(back)) => asked = back,
            }
        }

        answer.await
    }

    /// Processes records whose deadlines have passed.
    pub async fn sweep(&self) -> Result<(), Refusal> {
        let now = self.0.environment.now();
        let due = self.0.rules.due(now, DUE_AT_ONCE).await?;

        // Run concurrently, so that they share transactions.
        let mut asking = tokio::task::JoinSet::new();
        for id in due {
            if asking.len() >= SWEPT_AT_ONCE {
                let _one_is_done = asking.join_next().await;
            }

            let sessions = Self(self.0.clone());
            asking.spawn(async move {
                static FAILURES: FailureLog = FailureLog::new("due deadlines");
                let refusal = sessions.ask(id, sessions.0.rules.when_due()).await.err();
                // Other refusals mean that the record has ended or was deleted meanwhile.
                let failure = refusal.filter(|refusal| {
                    refusal.code.retryable() || refusal.code == ErrorCode::Internal
                });
                FAILURES.note(failure.map_or(Ok(()), |refusal| {
                    Err(format!("{} {id:?}: {refusal}", R::NAME))
                }));
            });
        }

        while asking.join_next().await.is_some() {}
        Ok(())
    }

    fn inbox(&self, id: R::Id) -> Result<(Waiting<R>, bool), Refusal> {
        let mut live = self.0.live.lock();
        if let Some(inbox) = live.get(&id) {
            return Ok((inbox.clone(), false));
        }
        if live.len() >= self.0.live_max.value {
            return Err(self.0.live_max.refusal(ErrorCode::Overloaded));
        }
        let inbox = Arc::new(Inbox::new(INBOX_COMMANDS_MAX));
        live.insert(id, inbox.clone());
        Ok((inbox, true))
    }

    async fn start(&self, id: R::Id, inbox: &Waiting<R>) -> Result<(), Refusal> {
        // The guard removes the registry entry on every path, including cancellation of the caller.
        let life = RegistryGuard {
            registry: self.0.clone(),
            id,
            inbox: inbox.clone(),
        };

        let supervisor = self
            .0
            .dynamic_supervisor
            .supervisor()
            .ok_or(ErrorCode::Draining)?;
        Actor::spawn_linked(
            None,
            SessionActor(std::marker::PhantomData),
            life,
            supervisor,
        )
        .await
        .map_err(|_| Refusal::new(ErrorCode::Internal))?;
        Ok(())
    }
}

/// The actor's registry entry. Dropped when the actor stops or crashes, which fails the pending
/// commands.
struct RegistryGuard<R: Rules> {
    registry: Arc<Registry<R>>,
    id: R::Id,
    inbox: Waiting<R>,
}

impl<R: Rules> Drop for RegistryGuard<R> {
    fn drop(&mut self) {
        let mut live = self.registry.live.lock();
        if live
            .get(&self.id)
            .is_some_and(|known| Arc::ptr_eq(known, &self.inbox))
        {
            live.remove(&self.id);
        }
        drop(live);
        drop(self.inbox.close());
    }
}

#[cfg(test)]
mod tests;
