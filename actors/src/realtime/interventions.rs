//! Interventions: questions that wait for a person's answer. They are stored until settled, and
//! sent to each of the person's connections, including later ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::{AppId, InterventionId};
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::Action;
use muster_protocol::realtime::frame;
use muster_protocol::realtime::intervention::{Intervention, Question, Status};
use muster_protocol::realtime::problem::Problem;
use muster_protocol::wire::websocket::encoder;
use smol_str::SmolStr;
use tokio::sync::Notify;

use super::directory::Directory;
use super::node_requests::{NodeRequest, Nodes};
use super::peer::Peer;
use super::usage::Meters;
use crate::context::Context;
use crate::egress::{Class, Outcome};
use crate::ports::store::{StoreError, StoreResult};
use crate::pubsub::Listener;
use crate::runtime::span;

/// Open questions per app.
const OPEN_MAX: usize = 10_000;
/// Page size when sending open questions to a new connection.
const PAGE: usize = 20;
/// Questions expired per sweep.
const DUE_MAX: usize = 1_000;
/// Event that wakes callers waiting for an answer.
const SETTLED: &str = "settled";

fn question_topic(id: InterventionId) -> SmolStr {
    smol_str::format_smolstr!("v1-question:{id}")
}

/// Tracks whether an app may have open questions. New connections query the store only if so.
#[derive(Default)]
pub(super) struct Questions {
    /// Incremented whenever a question was, or may have been, asked.
    asked: AtomicU64,
    /// The store had no open questions for values of `asked` below this.
    none_until: AtomicU64,
}

impl Questions {
    /// Records that there may be a new question.
    pub fn note(&self) {
        self.asked.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the current counter if the store must be checked, or `None` if no question is open.
    fn unknown(&self) -> Option<u64> {
        let asked = self.asked.load(Ordering::Acquire);
        (self.none_until.load(Ordering::Acquire) <= asked).then_some(asked)
    }

    /// Records that a query begun at counter value `asked` found no open questions.
    fn none_until(&self, asked: u64) {
        self.none_until.fetch_max(asked + 1, Ordering::AcqRel);
    }
}

/// Wakes the caller that waits for an answer.
impl Listener for Notify {
    fn hear(&self, _event: &str, _payload: &Json) {
        self.notify_one();
    }
}

fn problem(error: StoreError) -> Problem {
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
    pub(super) meters: Arc<Meters>,
    pub(super) directory: Arc<Directory>,
    pub(super) nodes: Arc<Nodes>,
}

impl Interventions {
    /// Asks a person and returns the question, or the earlier one with the same idempotency key.
    pub async fn ask(
        &self,
        app: AppId,
        question: Question,
        from: &str,
    ) -> Result<Intervention, Problem> {
        let now = self.context.environment.now();
        let key = question
            .key
            .as_ref()
            .map(|key| hash(&[from.as_bytes(), key.as_bytes()]));
        let asked = question.ask(
            from,
            InterventionId::new(now, self.context.environment.id_entropy()),
            now,
        )?;

        let meter = self.meters.of(app);
        let reservation = meter.check().map(|()| meter.reserve())?;
        meter.admit(&self.context.quotas, Json::of(&asked).as_bytes().len())?;
        let stored = self
            .context
            .store
            .ask(app, asked.clone(), key, OPEN_MAX)
            .await
            .map_err(problem)?;
        if stored.id == asked.id {
            reservation.charge();
            // Notify all nodes first, so that a peer connecting in between does not miss the
            // question.
            meter.questions.note();
            self.nodes.request(NodeRequest::Asked(app)).await;
            self.directory.notify(app, &stored.to, &stored.frame());
        }

        Ok(stored)
    }

    /// # Errors
    /// The question does not exist, or the store is unavailable.
    pub async fn get(&self, app: AppId, id: InterventionId) -> Result<Intervention, Problem> {
        self.context
            .store
            .intervention(app, id)
            .await
            .map_err(problem)
    }

    /// Lists an app's open questions after `after`, oldest first, optionally only those addressed
    /// to `peer`.
    pub async fn list_open(
        &self,
        app: AppId,
        peer: Option<String>,
        after: Option<InterventionId>,
        most: usize,
    ) -> StoreResult<Vec<Intervention>> {
        self.context
            .store
            .open_interventions(app, peer, after, most)
            .await
    }

    /// Answers a question as a peer.
    ///
    /// # Errors
    /// See [`Intervention::answer`].
    pub async fn answer(
        &self,
        app: AppId,
        id: InterventionId,
        by: &str,
        answer: Json,
    ) -> Result<Intervention, Problem> {
        loop {
            let asked = self.get(app, id).await?;
            let Some(answered) =
                asked.answer(by, answer.clone(), self.context.environment.now())?
            else {
                return Ok(asked);
            };
            if self.settle(app, &answered).await? {
                return Ok(answered);
            }
        }
    }

    /// Cancels a question and returns its resulting state; it may already have been answered.
    ///
    /// # Errors
    /// The question does not exist, or the store is unavailable.
    pub async fn cancel(&self, app: AppId, id: InterventionId) -> Result<Intervention, Problem> {
        let asked = self.get(app, id).await?;
        let cancelled = asked.cancel(self.context.environment.now());
        if asked.status == Status::Open && self.settle(app, &cancelled).await? {
            return Ok(cancelled);
        }
        self.get(app, id).await
    }

    /// Stores a question's outcome and notifies both sides. Returns `false` if it was already
    /// settled.
    async fn settle(&self, app: AppId, settled: &Intervention) -> Result<bool, Problem> {
        match self
            .context
            .store
            .settle_intervention(app, settled.clone())
            .await
        {
            Ok(()) => {}
            Err(StoreError::Conflict) => return Ok(false),
            Err(error) => return Err(problem(error)),
        }

        let frame = settled.frame();
        self.directory.notify(app, &settled.to, &frame);
        if settled.from != settled.to {
            self.directory.notify(app, &settled.from, &frame);
        }

        self.context
            .pubsub
            .publish(&question_topic(settled.id), SETTLED, Json::null());
        Ok(true)
    }

    /// Waits up to `longest` for a question to be settled, and returns it either way.
    ///
    /// # Errors
    /// The question does not exist, or the store is unavailable.
    pub async fn wait_for_answer(
        &self,
        app: AppId,
        id: InterventionId,
        longest: Duration,
    ) -> Result<Intervention, Problem> {
        let settled = Arc::new(Notify::new());
        let listener = u64::from_be_bytes(self.context.environment.random());
        let _subscription = self
            .context
            .pubsub
            .listen(question_topic(id), listener, settled.clone())
            .await;

        let asked = self.get(app, id).await?;
        if asked.status != Status::Open
            || tokio::time::timeout(longest, settled.notified())
                .await
                .is_err()
        {
            return Ok(asked);
        }

        self.get(app, id).await
    }

    /// Settles expired questions.
    pub async fn end_expired(&self) -> StoreResult<()> {
        let now = self.context.environment.now();
        for (app, asked) in self.context.store.due_interventions(now, DUE_MAX).await? {
            // Another node may have settled the question first. Failures are retried by the next
            // sweep.
            let _settled = self.settle(app, &asked.end(now)).await;
        }
        Ok(())
    }
}

impl Peer {
    /// Writes a frame about an intervention.
    pub(super) fn write_question(&self, frame: &Bytes) {
        self.expect_reply();
        self.write_direct(frame);
    }

    fn expect_reply(&self) {
        let mut channels = self.channels.lock();
        channels.free_replies = channels.free_replies.saturating_add(1);
    }

    pub(super) fn take_free_reply(&self) -> bool {
        let mut channels = self.channels.lock();
        channels
            .free_replies
            .checked_sub(1)
            .map(|left| channels.free_replies = left)
            .is_some()
    }

    /// Sends a new connection the open questions addressed to its peer.
    pub(super) fn send_open_questions(self: &Arc<Self>) {
        let Some(asked) = self.meter.questions.unknown() else {
            return;
        };

        let peer = self.clone();
        span::spawn(async move {
            let app = peer.app();
            let interventions = &peer.realtime.interventions;
            match interventions.list_open(app, None, None, 1).await {
                Ok(open) if open.is_empty() => return peer.meter.questions.none_until(asked),
                _ => {}
            }

            let mut after = None;
            loop {
                let part = interventions
                    .list_open(app, Some(peer.grant.peer.to_string()), after, PAGE)
                    .await;
                let open = match part {
                    Ok(open) => open,
                    Err(error) => {
                        return tracing::warn!(%error, "cannot load a realtime client's open questions");
                    }
                };
                let Some(last) = open.last() else { return };
                after = Some(last.id);

                for asked in &open {
                    peer.expect_reply();
                    // There may be many open questions, so respect backpressure.
                    let frame = [encoder::text(asked.frame().as_bytes())];
                    loop {
                        match peer.sink.write(Class::Stream, &frame) {
                            Outcome::Taken => break,
                            Outcome::Gone => return,
                            Outcome::Full => peer.sink.drained().await,
                        }
                    }
                }
            }
        });
    }

    pub(super) fn ask_person(
        self: &Arc<Self>,
        question: Question,
        request: Option<&str>,
    ) -> Result<(), Problem> {
        self.grant.may(Action::Send)?;
        self.reply_async(request, async move |peer| {
            let asked = peer
                .realtime
                .interventions
                .ask(peer.app(), question, &peer.grant.peer)
                .await?;
            Ok(Some(asked.id))
        });
        Ok(())
    }

    /// Replies with a question if this peer is its sender or recipient.
    pub(super) fn look_at_question(self: &Arc<Self>, id: InterventionId, request: Option<&str>) {
        self.reply_async(request, async move |peer| {
            let asked = peer.realtime.interventions.get(peer.app(), id).await?;
            let is_side = [&asked.to, &asked.from]
                .iter()
                .any(|side| *side == peer.grant.peer.as_str());
            if !is_side {
                return Err(Problem::NoQuestion);
            }
            peer.write(asked.frame().as_bytes());
            Ok(None)
        });
    }

    pub(super) fn answer_question(
        self: &Arc<Self>,
        id: InterventionId,
        answer: Json,
        request: Option<&str>,
    ) {
        self.reply_async(request, async move |peer| {
            peer.realtime
                .interventions
                .answer(peer.app(), id, &peer.grant.peer, answer)
                .await?;
            Ok(None)
        });
    }

    /// Spawns `work`, which waits for the store, then replies, with the id of a new question if
    /// there is one.
    fn reply_async<F, W>(self: &Arc<Self>, request: Option<&str>, work: W)
    where
        F: Future<Output = Result<Option<InterventionId>, Problem>> + Send,
        W: FnOnce(Arc<Self>) -> F + Send + 'static,
    {
        let peer = self.clone();
        let request = request.map(Box::<str>::from);
        span::spawn(async move {
            match (work(peer.clone()).await, request.as_deref()) {
                (Ok(Some(id)), Some(request)) => peer.write(&frame::asked(request, id)),
                (Ok(_), request) => peer.acknowledge(request),
                (Err(problem), request) => peer.refuse(problem, request),
            }
        });
    }
}
