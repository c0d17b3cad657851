//! Submits calls about a queued task, such as renewing or ending a claim, to the queue actor.

use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::streams::log::ChunkClaim;
use muster_protocol::tasks::queues::NOBODY;
use muster_protocol::tasks::queues::event::{Act, Event, Report, Socket, Worker};
use tokio::sync::oneshot;

use super::rounds::EVENTS_MAX;
use super::{Answered, CALL_BYTES_PER_AGENT, Command, Queues, Reply};
use crate::streams::queued::WorkClaims;

/// Chunks within this time of a renewal do not renew again, so a lease may expire this much early.
pub(super) const RENEWED_MS: i64 = 250;

/// The caller of an operation on a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    pub agent: AgentId,
    /// Its worker id on this node; `None` for a request without a socket.
    pub door: Option<u64>,
}

impl From<AgentId> for Caller {
    fn from(agent: AgentId) -> Self {
        Self { agent, door: None }
    }
}

impl From<Caller> for Worker {
    fn from(caller: Caller) -> Self {
        // The worker table fills in the holder when it adds the call to a round.
        Self { agent: caller.agent, socket: caller.door.map(|id| Socket { holder: 0, id }) }
    }
}

/// What a call takes of its agent's share, which holds at most one round's worth.
fn weight(bytes: usize) -> usize {
    bytes.max(CALL_BYTES_PER_AGENT / EVENTS_MAX)
}

/// Whose share an event counts against. Timeouts and the calls of clients have one together.
fn holder(event: &Event) -> AgentId {
    match event {
        Event::Call(worker, ..) | Event::Claim(worker, _) => worker.agent,
        Event::Refused(agent, _) => *agent,
        _ => NOBODY,
    }
}

impl<T> Reply<T> {
    pub(super) fn new(
        room: impl Send + 'static,
        then: impl FnOnce(Result<T, Refusal>) + Send + 'static,
    ) -> Self {
        Self(Some(Box::new(move |answer| {
            drop(room);
            then(answer);
        })))
    }
}

impl Queues {
    /// Enqueues an event, in order. Waits only for queue capacity; `then` receives the result.
    pub async fn submit(
        &self,
        task: TaskId,
        event: Event,
        then: impl FnOnce(Result<Answered, Refusal>) + Send + 'static,
    ) {
        let output_bytes = match &event {
            Event::Call(_, _, Act::Complete(document) | Act::Fail { error: document, .. }) => {
                document.as_bytes().len()
            }
            _ => 0,
        };
        // The embedded store rewrites a task's whole row.
        let input_bytes = self.desk.lock().held.get(&task).map_or(0, |held| held.input_bytes);
        let room = self.room.take(holder(&event), weight(output_bytes + input_bytes)).await;
        self.send(Command::Happen(task, event, Reply::new(room, then)));
    }

    /// Like [`Self::submit`], but fails with `overloaded` instead of waiting.
    pub fn submit_now(
        &self,
        task: TaskId,
        event: Event,
        then: impl FnOnce(Result<Answered, Refusal>) + Send + 'static,
    ) {
        match self.room.try_take(holder(&event), weight(0)) {
            Some(room) => self.send(Command::Happen(task, event, Reply::new(room, then))),
            None => then(Err(ErrorCode::Overloaded.into())),
        }
    }

    /// Remembers why a worker's output was refused, for the client to read should the worker give up.
    pub fn note_refusal(&self, principal: &Principal, task: TaskId, refusal: &Refusal) {
        if let Some(agent) =
            principal.agent.filter(|_| refusal.is_of_content() && principal.scopes.allows(Scope::Write))
        {
            self.submit_now(task, Event::Refused(agent, refusal.sentence().to_owned()), drop);
        }
    }

    /// Like [`Self::note_refusal`] for a request that was not read, and so may concern any of the worker's claims.
    pub async fn note_refusal_on_all(&self, principal: &Principal, refusal: &Refusal) {
        let claims = self.context.store.claims_of(principal.agent.into_iter().collect()).await;
        claims.into_iter().flatten().for_each(|(task, ..)| self.note_refusal(principal, task, refusal));
    }

    /// Submits several events and returns their results once all are committed.
    pub async fn ask_all(&self, events: Vec<(TaskId, Event)>) -> Vec<Result<Answered, Refusal>> {
        let (mut asked, mut answers) = (Vec::new(), Vec::new());
        for (task, event) in events {
            let (reply, answer) = oneshot::channel();
            self.submit(task, event, move |answer| drop(reply.send(answer))).await;
            asked.push(answer);
        }
        for answer in asked {
            answers.push(answer.await.unwrap_or_else(|_| Err(ErrorCode::Internal.into())));
        }
        answers
    }

    /// Submits one event and waits for its result.
    ///
    /// # Errors
    /// The state machine rejects the event, or the store fails.
    pub async fn ask(&self, task: TaskId, event: Event) -> Result<Answered, Refusal> {
        self.ask_all(vec![(task, event)]).await.pop().ok_or(ErrorCode::Internal)?
    }

    /// Builds the event for a worker's call. If it ends the claim, first waits until earlier chunks are stored.
    pub async fn after_chunks_stored(
        &self,
        caller: Caller,
        task: TaskId,
        attempt: Option<u32>,
        act: Act,
    ) -> Result<Event, Refusal> {
        if act.ends_claim() {
            let known = attempt.or_else(|| self.renew_here(caller, task, None));
            let claim = ChunkClaim { attempt: known.unwrap_or(1), resume: true, is_last: true };
            self.tasks()?.streams.flush(task, caller.agent, claim).await?;
        }
        Ok(Event::Call(caller.into(), attempt, act))
    }

    /// Applies a worker's action to its claim.
    ///
    /// # Errors
    /// The state machine rejects the action, or the store fails.
    pub async fn call(
        &self,
        caller: Caller,
        task: TaskId,
        attempt: Option<u32>,
        act: Act,
    ) -> Result<Answered, Refusal> {
        self.ask(task, self.after_chunks_stored(caller, task, attempt, act).await?).await
    }

    /// Renews in memory a claim held by a local socket. Returns its attempt.
    pub fn renew_here(&self, caller: Caller, task: TaskId, attempt: Option<u32>) -> Option<u32> {
        let mut desk = self.desk.lock();
        let held = desk.held.get_mut(&task).filter(|held| held.agent == caller.agent && !held.is_ending)?;
        attempt.map_or(caller.door == Some(held.taker), |attempt| attempt == held.attempt).then(|| {
            held.heard_at = self.context.environment.now();
            held.attempt
        })
    }

    /// Renews a claim, skipping the store if it was just renewed. Returns its attempt.
    ///
    /// # Errors
    /// The state machine rejects the renewal, or the store fails.
    pub async fn renew(&self, caller: Caller, task: TaskId, attempt: Option<u32>) -> Result<u32, Refusal> {
        let now = self.context.environment.now();
        let lately = || {
            let ((by, named, meant), at) = *self.desk.lock().renewed.get(&task)?;
            ((by, named) == (caller, attempt) && now.ms_since(at).abs() < RENEWED_MS).then_some(meant)
        };
        if let Some(attempt) = self.renew_here(caller, task, attempt).or_else(lately) {
            return Ok(attempt);
        }
        let (_, meant) =
            self.ask(task, Event::Call(caller.into(), attempt, Act::Renew(Report::default()))).await?;
        self.desk.lock().renewed.insert(task, ((caller, attempt, meant), now));
        Ok(meant)
    }
}

#[async_trait::async_trait]
impl WorkClaims for Queues {
    fn chunk_refused(&self, principal: &Principal, task: TaskId, refusal: &Refusal) {
        self.note_refusal(principal, task, refusal);
    }

    async fn renew_claim(
        &self,
        agent: AgentId,
        door: Option<u64>,
        task: TaskId,
        attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        self.renew(Caller { agent, door }, task, attempt).await
    }
}
