//! Manages interventions, which are questions that wait for a person's answer. A question is stored
//! until it is settled: answered, cancelled or expired. It is sent to each of the person's
//! connections, including those that open later.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::{AppId, InterventionId};
use muster_protocol::base::json::Json;
use muster_protocol::realtime::intervention::{
    Intervention, InterventionRequest, InterventionStatus,
};
use muster_protocol::realtime::problem::Problem;
use muster_store::{StoreError, StoreResult};
use smol_str::SmolStr;
use tokio::sync::Notify;

use super::directory::PeerDirectory;
use super::node_requests::{NodeRequest, NodeRequester};
use super::usage::AppMeters;
use crate::context::Context;
use crate::pubsub::TopicListener;

/// How many open questions one app may have.
const OPEN_QUESTIONS_MAX: usize = 10_000;
/// How many overdue questions one sweep expires.
const EXPIRED_PER_SWEEP_MAX: usize = 1_000;
/// Event that wakes callers waiting for an answer.
const SETTLED_EVENT: &str = "settled";

fn question_topic(id: InterventionId) -> SmolStr {
    smol_str::format_smolstr!("v1-question:{id}")
}

/// Wakes the caller that waits for an answer.
impl TopicListener for Notify {
    fn on_event(&self, _event: &str, _payload: &Json) {
        self.notify_one();
    }
}

fn to_problem(error: StoreError) -> Problem {
    match error {
        StoreError::NotFound => Problem::NoQuestion,
        StoreError::LimitReached => Problem::TooManyQuestions,
        error => {
            tracing::warn!(%error, "cannot load or save a question that was sent to a realtime peer");
            Problem::BackendError
        }
    }
}

pub struct Interventions {
    pub(super) context: Arc<Context>,
    pub(super) meters: Arc<AppMeters>,
    pub(super) directory: Arc<PeerDirectory>,
    pub(super) nodes: Arc<NodeRequester>,
}

impl Interventions {
    /// Sends a question to a person and returns it. If the sender has used the same idempotency key
    /// before, the earlier question is returned instead.
    pub async fn ask(
        &self,
        app: AppId,
        question: InterventionRequest,
        from: &str,
    ) -> Result<Intervention, Problem> {
        let now = self.context.environment.now();
        let key_hash = question
            .key
            .as_ref()
            .map(|key| hash(&[from.as_bytes(), key.as_bytes()]));
        let intervention = question.ask(
            from,
            InterventionId::new(now, self.context.environment.id_entropy()),
            now,
        )?;

        // Reserve one message from the app's monthly quota. The reservation is charged below, but
        // only if the question is new. `meter` holds the app's usage counters.
        let meter = self.meters.for_app(app);
        let reservation = meter.check_message_quota().map(|()| meter.reserve())?;
        meter.charge_storage(
            &self.context.quotas,
            Json::from_value(&intervention).as_bytes().len(),
        )?;

        let stored = self
            .context
            .store
            .create_intervention(app, intervention.clone(), key_hash, OPEN_QUESTIONS_MAX)
            .await
            .map_err(to_problem)?;
        if !stored.asks_the_same_as(&intervention) {
            return Err(Problem::KeyMismatch);
        }

        let is_new = stored.id == intervention.id;
        if is_new {
            reservation.charge();
            // First tell all nodes that the app has an open question, and only then send the
            // question. That way, a peer that connects too late to be sent the question still looks
            // in the store and finds it there.
            meter.questions.record_possible_question();
            self.nodes.request(NodeRequest::QuestionOpened(app)).await;
            self.directory
                .send_question_frame(app, &stored.to, &stored.frame());
        }

        Ok(stored)
    }

    /// # Errors
    /// Fails if the question does not exist or the store is unavailable.
    pub async fn get(&self, app: AppId, id: InterventionId) -> Result<Intervention, Problem> {
        self.context
            .store
            .intervention(app, id)
            .await
            .map_err(to_problem)
    }

    /// Lists an app's open questions after `after`, oldest first, optionally only those addressed
    /// to `peer`.
    pub async fn list_open(
        &self,
        app: AppId,
        peer: Option<String>,
        after: Option<InterventionId>,
        limit: usize,
    ) -> StoreResult<Vec<Intervention>> {
        self.context
            .store
            .open_interventions(app, peer, after, limit)
            .await
    }

    /// Records the answer of the peer `answered_by`.
    ///
    /// # Errors
    /// See [`Intervention::answer`].
    pub async fn answer(
        &self,
        app: AppId,
        id: InterventionId,
        answered_by: &str,
        answer: Json,
    ) -> Result<Intervention, Problem> {
        loop {
            let intervention = self.get(app, id).await?;
            let Some(answered) =
                intervention.answer(answered_by, answer.clone(), self.context.environment.now())?
            else {
                return Ok(intervention);
            };
            if self.settle(app, &answered).await? {
                return Ok(answered);
            }
        }
    }

    /// Cancels a question and returns its final state. If the question was already answered, it
    /// stays answered.
    ///
    /// # Errors
    /// Fails if the question does not exist or the store is unavailable.
    pub async fn cancel(&self, app: AppId, id: InterventionId) -> Result<Intervention, Problem> {
        let intervention = self.get(app, id).await?;
        let cancelled = intervention.cancel(self.context.environment.now());
        if intervention.status == InterventionStatus::Open && self.settle(app, &cancelled).await? {
            return Ok(cancelled);
        }
        self.get(app, id).await
    }

    /// Stores a question's outcome, and notifies its sender and its recipient. Returns `false` if
    /// the question was already settled.
    async fn settle(&self, app: AppId, settled: &Intervention) -> Result<bool, Problem> {
        match self
            .context
            .store
            .settle_intervention(app, settled.clone())
            .await
        {
            Ok(()) => {}
            Err(StoreError::Conflict) => return Ok(false),
            Err(error) => return Err(to_problem(error)),
        }

        let frame = settled.frame();
        self.directory.send_question_frame(app, &settled.to, &frame);
        if settled.from != settled.to {
            self.directory
                .send_question_frame(app, &settled.from, &frame);
        }

        self.context
            .pubsub
            .publish(&question_topic(settled.id), SETTLED_EVENT, Json::null());
        Ok(true)
    }

    /// Waits up to `timeout` for a question to be settled, and returns the question even if it is
    /// still open.
    ///
    /// # Errors
    /// Fails if the question does not exist or the store is unavailable.
    pub async fn wait_for_answer(
        &self,
        app: AppId,
        id: InterventionId,
        timeout: Duration,
    ) -> Result<Intervention, Problem> {
        let settled = Arc::new(Notify::new());
        let listener_id = u64::from_be_bytes(self.context.environment.random());
        let _subscription = self
            .context
            .pubsub
            .listen(question_topic(id), listener_id, settled.clone())
            .await;

        let intervention = self.get(app, id).await?;
        if intervention.status != InterventionStatus::Open
            || tokio::time::timeout(timeout, settled.notified())
                .await
                .is_err()
        {
            return Ok(intervention);
        }

        self.get(app, id).await
    }

    /// Settles expired questions.
    pub async fn settle_expired(&self) -> StoreResult<()> {
        let now = self.context.environment.now();
        for (app, intervention) in self
            .context
            .store
            .due_interventions(now, EXPIRED_PER_SWEEP_MAX)
            .await?
        {
            // Another node may have settled the question first. Failures are retried by the next
            // sweep.
            let _ = self.settle(app, &intervention.expire(now)).await;
        }
        Ok(())
    }
}
