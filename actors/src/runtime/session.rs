//! Actors for negotiations, payment channels and teams. Each of these is a record that several
//! agents can change. While a record is in use on this node, it has one actor, called a session.
//!
//! The actor passes commands one at a time to a pure function ([`SessionRules::decide`]), and
//! commits the result before notifying anyone. Several nodes may run an actor for the same record,
//! because writes use compare-and-set. After a conflict ([`StoreError::Conflict`]), the actor
//! reloads the record and decides again.
//!
//! No node owns a record, so nothing has to move when a node fails. Task streams cannot use this
//! design, because reloading a stream for every chunk would be too slow.

mod actor;

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;

use async_trait::async_trait;
use muster_platform::environment::Environment;
use muster_platform::failure_log::FailureLog;
use muster_platform::reply::Reply;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limit;
use muster_store::StoreResult;
use parking_lot::Mutex;
use ractor::Actor;

use self::actor::SessionActor;
use super::inbox::{Inbox, PushError};
use super::supervisor::{ChildSpec, DynamicSupervisor};
use crate::metric_definitions::Metrics;
use crate::runtime::span::Span;

/// Defines a kind of record and its state transitions.
#[async_trait]
pub trait SessionRules: Send + Sync + 'static {
    type Id: Copy + Eq + Hash + Debug + Send + Sync + 'static;
    /// The full state, including the version used for compare-and-set.
    type Record: Clone + Send + Sync + 'static;
    type Command: Send + Sync + 'static;
    /// The effect of a command, to be stored and then published.
    type Change: Send + Sync + 'static;
    /// The reply to the caller.
    type Answer: Send + 'static;

    /// The name of this kind of record in logs and metrics.
    const NAME: &'static str;

    async fn load(&self, id: Self::Id) -> StoreResult<Self::Record>;

    /// Computes a command's effect and reply. Must be pure.
    fn decide(
        &self,
        record: &Self::Record,
        command: &Self::Command,
        now: Timestamp,
    ) -> SessionDecision<Self>;

    /// Stores a change if the record still matches `before`. Returns the updated record.
    ///
    /// # Errors
    /// Fails with [`muster_store::StoreError::Conflict`] if the record has changed since it
    /// was read.
    async fn save(&self, before: &Self::Record, change: &Self::Change)
    -> StoreResult<Self::Record>;

    /// Notifies the parties of a committed change.
    fn notify_parties(&self, after: &Self::Record, change: &Self::Change);

    /// Returns the ids of records whose deadline has passed, oldest first.
    async fn overdue_ids(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<Self::Id>>;

    /// Returns the command to run on each record that [`Self::overdue_ids`] returns.
    fn deadline_command(&self) -> Self::Command;
}

pub struct SessionDecision<R: SessionRules + ?Sized> {
    /// The change to store, if any. Even a rejected command can change the record.
    pub change: Option<R::Change>,
    /// The result that the caller receives once the change is stored.
    pub response: Result<R::Answer, Refusal>,
}

impl<R: SessionRules + ?Sized> SessionDecision<R> {
    #[must_use]
    pub const fn unchanged(response: R::Answer) -> Self {
        Self {
            change: None,
            response: Ok(response),
        }
    }

    /// Rejects the command without changing the record.
    pub fn refused(refusal: impl Into<Refusal>) -> Self {
        Self {
            change: None,
            response: Err(refusal.into()),
        }
    }

    #[must_use]
    pub const fn changed(change: R::Change, response: R::Answer) -> Self {
        Self {
            change: Some(change),
            response: Ok(response),
        }
    }
}

/// Maximum pending commands per record.
const INBOX_COMMANDS_MAX: usize = 256;
/// Maximum overdue records that one sweep processes.
const SWEEP_RECORDS_MAX: usize = 1_000;

/// Maximum records that a sweep processes concurrently.
const SWEEP_CONCURRENCY_MAX: usize = 64;

/// A command and its reply channel.
struct PendingCommand<R: SessionRules> {
    command: R::Command,
    reply: Reply<R::Answer>,
    span: Span,
}

/// One record's inbox.
type CommandInbox<R> = Arc<Inbox<PendingCommand<R>>>;

/// The records of one kind that have an actor on this node.
struct SessionRegistry<R: SessionRules> {
    rules: R,
    inboxes: Mutex<HashMap<R::Id, CommandInbox<R>>>,
    active_max: Limit,
    dynamic_supervisor: DynamicSupervisor,
    environment: Environment,
}

/// Routes commands to the actors of one kind of record.
pub struct SessionRouter<R: SessionRules>(Arc<SessionRegistry<R>>);

impl<R: SessionRules> SessionRouter<R> {
    /// Creates the router. `active_max` limits the number of concurrent actors on this node.
    pub fn new(
        rules: R,
        active_max: Limit,
        environment: Environment,
        metrics: Arc<Metrics>,
    ) -> Self {
        let dynamic_supervisor = DynamicSupervisor::new(R::NAME, R::NAME, metrics);
        Self(Arc::new(SessionRegistry {
            rules,
            inboxes: Mutex::default(),
            active_max,
            dynamic_supervisor,
            environment,
        }))
    }

    /// Returns the child spec of the supervisor of these actors.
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
    /// Fails if the record does not exist or the store cannot be read.
    pub async fn read(&self, id: R::Id) -> Result<R::Record, Refusal> {
        self.0.rules.load(id).await.map_err(Refusal::from)
    }

    /// Runs a command on a record, starting its actor if needed.
    ///
    /// # Errors
    /// Fails if the command is rejected, the record does not exist or the store is unavailable.
    /// Fails with `overloaded` if the record's inbox is full or too many actors are running.
    pub async fn execute(&self, id: R::Id, command: R::Command) -> Result<R::Answer, Refusal> {
        let (reply, response) = Reply::channel();
        let mut pending = PendingCommand {
            command,
            reply,
            span: Span::current(),
        };

        loop {
            let (inbox, is_new) = self.get_or_create_inbox(id)?;
            let pushed = inbox.push(pending);
            if is_new {
                self.start(id, &inbox).await?;
            }

            match pushed {
                Ok(()) => break,
                Err(PushError::Full(_)) => return Err(ErrorCode::Overloaded.into()),
                // The actor has just stopped, so the loop retries with a new actor.
                Err(PushError::Closed(returned)) => pending = returned,
            }
        }

        response.await
    }

    /// Processes records whose deadlines have passed.
    pub async fn sweep(&self) -> Result<(), Refusal> {
        let now = self.0.environment.now();
        let overdue_ids = self.0.rules.overdue_ids(now, SWEEP_RECORDS_MAX).await?;

        // The commands run concurrently, so that their writes can be committed together.
        let mut running = tokio::task::JoinSet::new();
        for id in overdue_ids {
            if running.len() >= SWEEP_CONCURRENCY_MAX {
                running.join_next().await;
            }

            let sessions = Self(self.0.clone());
            running.spawn(async move {
                static FAILURES: FailureLog = FailureLog::new("due deadlines");
                let refusal = sessions
                    .execute(id, sessions.0.rules.deadline_command())
                    .await
                    .err();
                // Report only retryable and internal errors. Any other error means that the record
                // has ended or was deleted in the meantime.
                let failure = refusal.filter(|refusal| {
                    refusal.code.retryable() || refusal.code == ErrorCode::Internal
                });
                let outcome = match failure {
                    Some(refusal) => Err(format!("{} {id:?}: {refusal}", R::NAME)),
                    None => Ok(()),
                };
                FAILURES.record(outcome);
            });
        }

        while running.join_next().await.is_some() {}
        Ok(())
    }

    /// Returns the record's inbox, and whether the inbox was just created and still needs an actor.
    fn get_or_create_inbox(&self, id: R::Id) -> Result<(CommandInbox<R>, bool), Refusal> {
        let mut inboxes = self.0.inboxes.lock();
        if let Some(inbox) = inboxes.get(&id) {
            return Ok((inbox.clone(), false));
        }
        if inboxes.len() >= self.0.active_max.value {
            return Err(self.0.active_max.refusal(ErrorCode::Overloaded));
        }
        let inbox = Arc::new(Inbox::new(INBOX_COMMANDS_MAX));
        inboxes.insert(id, inbox.clone());
        Ok((inbox, true))
    }

    async fn start(&self, id: R::Id, inbox: &CommandInbox<R>) -> Result<(), Refusal> {
        // The guard removes the registry entry on every path, including cancellation of the caller.
        let guard = SessionRegistration {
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
            guard,
            supervisor,
        )
        .await
        .map_err(|_| Refusal::new(ErrorCode::Internal))?;
        Ok(())
    }
}

/// A guard that is dropped when its actor stops or crashes. It then removes the actor from the
/// registry and fails the actor's pending commands.
struct SessionRegistration<R: SessionRules> {
    registry: Arc<SessionRegistry<R>>,
    id: R::Id,
    inbox: CommandInbox<R>,
}

impl<R: SessionRules> Drop for SessionRegistration<R> {
    fn drop(&mut self) {
        let mut inboxes = self.registry.inboxes.lock();
        if inboxes
            .get(&self.id)
            .is_some_and(|registered| Arc::ptr_eq(registered, &self.inbox))
        {
            inboxes.remove(&self.id);
        }
        drop(inboxes);
        drop(self.inbox.close());
    }
}

#[cfg(test)]
mod tests;
