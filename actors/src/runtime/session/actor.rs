//! The actor that applies commands to one negotiation, payment channel or team, one command at a
//! time.

use std::marker::PhantomData;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_store::StoreError;
use ractor::{Actor, ActorRef};

use super::{PendingCommand, SessionRegistration, SessionRules};
use crate::runtime::inbox::Wake;
use crate::runtime::supervisor::ActorResult;

/// The maximum number of attempts for a command whose write conflicts with another node's write.
const ATTEMPTS_MAX: usize = 16;
/// The actor stops after being idle for about this long.
const IDLE_MS: u64 = 10_000;

pub(super) struct SessionActor<R>(pub PhantomData<fn() -> R>);

pub(super) struct SessionActorState<R: SessionRules> {
    registration: SessionRegistration<R>,
    /// The record as of the last read or write. Another node may have changed the record since.
    record: Option<R::Record>,
    /// Whether a command has arrived since the last tick.
    is_used: bool,
}

impl<R: SessionRules> Actor for SessionActor<R> {
    type Msg = Wake;
    type State = SessionActorState<R>;
    type Arguments = SessionRegistration<R>;

    async fn pre_start(
        &self,
        myself: ActorRef<Wake>,
        registration: SessionRegistration<R>,
    ) -> ActorResult<SessionActorState<R>> {
        registration.inbox.attach(myself.clone());
        myself.send_interval(Duration::from_millis(IDLE_MS), || Wake::Tick);
        Ok(SessionActorState {
            registration,
            record: None,
            is_used: false,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<Wake>,
        message: Wake,
        state: &mut SessionActorState<R>,
    ) -> ActorResult {
        match message {
            Wake::Work => {
                state.is_used = true;
                for PendingCommand {
                    command,
                    reply,
                    span,
                } in state.registration.inbox.take()
                {
                    reply.send(span.instrument(state.execute(&command)).await);
                }
            }
            Wake::Tick if state.is_used => state.is_used = false,
            Wake::Tick => {
                if state.registration.inbox.close_if_empty() {
                    myself.stop(None);
                }
            }
        }

        Ok(())
    }
}

impl<R: SessionRules> SessionActorState<R> {
    async fn execute(&mut self, command: &R::Command) -> Result<R::Answer, Refusal> {
        let registry = self.registration.registry.clone();
        let rules = &registry.rules;

        // The cached record may be stale, because another node may have changed it. If the command
        // leads to a write, the store notices the stale record and rejects the write. A command
        // that changes nothing gets no such check, so it is evaluated again on a record that is
        // fresh from the store.
        let mut is_fresh = false;
        for _ in 0..ATTEMPTS_MAX {
            let record = match self.record.take() {
                Some(record) => record,
                None => {
                    is_fresh = true;
                    rules.load(self.registration.id).await?
                }
            };
            let decision = rules.decide(&record, command, registry.environment.now());
            let Some(change) = decision.change else {
                if is_fresh {
                    self.record = Some(record);
                    return decision.response;
                }
                continue;
            };

            match rules.save(&record, &change).await {
                Ok(after) => {
                    rules.notify_parties(&after, &change);
                    self.record = Some(after);
                    return decision.response;
                }
                Err(StoreError::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Err(ErrorCode::Overloaded.into())
    }
}
