//! Interventions: questions that wait for a person's answer. They are stored until settled, and sent to each of the
//! person's connections, including later ones.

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

use super::node_requests::NodeRequest;
use super::peer::Peer;
use super::replay::write_patiently;
use super::{FRAME, Realtime, peer_topic};
use crate::ports::store::{StoreError, StoreResult};
use crate::pubsub::Listener;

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
pub(super) struct Questions {
    /// Incremented whenever a question was, or may have been, asked.
    asked: AtomicU64,
    /// The highest value of `asked` at which the store had no open questions.
    none_until: AtomicU64,
}

impl Default for Questions {
    fn default() -> Self {
        Self { asked: AtomicU64::new(1), none_until: AtomicU64::new(0) }
    }
}

impl Questions {
    /// Records that there may be a new question.
    pub fn note(&self) {
        self.asked.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the current counter if the store must be checked, or `None` if no question is open.
    fn unknown(&self) -> Option<u64> {
        let asked = self.asked.load(Ordering::Acquire);
        (self.none_until.load(Ordering::Acquire) < asked).then_some(asked)
    }

    /// Records that a query begun at counter value `asked` found no open questions.
    fn none_until(&self, asked: u64) {
        self.none_until.fetch_max(asked, Ordering::AcqRel);
    }
}

/// Wakes whoever waits for an answer.
struct TopicListener(Arc<Notify>);

impl Listener for TopicListener {
    fn hear(&self, _event: &str, _payload: &Json) {
        self.0.notify_one();
    }
}

fn problem(error: StoreError) -> Problem {
    match error {
        StoreError::NotFound => Problem::NoQuestion,
        StoreError::LimitReached => Problem::TooManyQuestions,
        error => {
            tracing::warn!(%error, "store operation on interventions failed");
            Problem::BackendError
        }
    }
}

impl Realtime {
    /// Asks a person and returns the question, or the earlier one with the same idempotency key.
    pub async fn ask_person(
        &self,
        app: AppId,
        question: Question,
        from: &str,
    ) -> Result<Intervention, Problem> {
        let now = self.context.environment.now();
        let key = question.key.as_ref().map(|key| hash(&[from.as_bytes(), key.as_bytes()]));
        let asked =
            question.ask(from, InterventionId::new(now, self.context.environment.id_entropy()), now)?;
        let meter = self.meters.of(app);
        let reservation = meter.check().map(|()| meter.reserve())?;
        let stored = self.context.store.ask(app, asked.clone(), key, OPEN_MAX).await.map_err(problem)?;
        if stored.id == asked.id {
            reservation.charge();
            // Notify all nodes first, so that a peer connecting in between does not miss the question.
            self.note_questions(app);
            self.ask(NodeRequest::Asked(app)).await;
            self.tell_peer(app, &stored.to, &stored.frame());
        }
        Ok(stored)
    }

    pub(super) fn note_questions(&self, app: AppId) {
        self.meters.of(app).questions.note();
    }

    /// # Errors
    /// The question does not exist, or the store is unavailable.
    pub async fn question(&self, app: AppId, id: InterventionId) -> Result<Intervention, Problem> {
        self.context.store.intervention(app, id).await.map_err(problem)
    }

    /// Lists an app's open questions after `after`, oldest first, optionally only those addressed to `peer`.
    pub async fn questions(
        &self,
        app: AppId,
        peer: Option<String>,
        after: Option<InterventionId>,
        most: usize,
    ) -> StoreResult<Vec<Intervention>> {
        self.context.store.open_interventions(app, peer, after, most).await
    }

    /// Answers a question as a peer.
    ///
    /// # Errors
    /// See [`Intervention::answer`].
    pub async fn answer_question(
        &self,
        app: AppId,
        id: InterventionId,
        by: &str,
        answer: Json,
    ) -> Result<Intervention, Problem> {
        loop {
            let asked = self.question(app, id).await?;
            let Some(answered) = asked.answer(by, answer.clone(), self.context.environment.now())? else {
                return Ok(asked);
            };
            if self.conclude(app, &answered).await? {
                return Ok(answered);
            }
        }
    }

    /// Cancels a question and returns its resulting state; it may already have been answered.
    ///
    /// # Errors
    /// The question does not exist, or the store is unavailable.
    pub async fn cancel_question(&self, app: AppId, id: InterventionId) -> Result<Intervention, Problem> {
        let asked = self.question(app, id).await?;
        let cancelled = asked.cancel(self.context.environment.now());
        if asked.status == Status::Open && self.conclude(app, &cancelled).await? {
            return Ok(cancelled);
        }
        self.question(app, id).await
    }

    /// Stores a question's outcome and notifies both sides. Returns `false` if it was already settled.
    async fn conclude(&self, app: AppId, settled: &Intervention) -> Result<bool, Problem> {
        match self.context.store.settle_intervention(app, settled.clone()).await {
            Ok(()) => {}
            Err(StoreError::Conflict) => return Ok(false),
            Err(error) => return Err(problem(error)),
        }
        let frame = settled.frame();
        self.tell_peer(app, &settled.to, &frame);
        if settled.from != settled.to {
            self.tell_peer(app, &settled.from, &frame);
        }
        self.context.pubsub.publish(&question_topic(settled.id), SETTLED, Json::null());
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
        let _heard = self
            .context
            .pubsub
            .listen(question_topic(id), listener, Arc::new(TopicListener(settled.clone())))
            .await;
        let asked = self.question(app, id).await?;
        if asked.status != Status::Open || tokio::time::timeout(longest, settled.notified()).await.is_err() {
            return Ok(asked);
        }
        self.question(app, id).await
    }

    /// Settles expired questions. Call every second.
    pub async fn end_questions(&self) -> StoreResult<()> {
        let now = self.context.environment.now();
        for (app, asked) in self.context.store.due_interventions(now, DUE_MAX).await? {
            // Another node may have settled it first. Failures are retried by the next sweep.
            let _settled = self.conclude(app, &asked.end(now)).await;
        }
        Ok(())
    }

    /// Writes a frame to every connection of a peer, on all nodes.
    fn tell_peer(&self, app: AppId, peer: &str, frame: &Json) {
        let text = encoder::text(frame.as_bytes());
        self.directory.find(app, peer).iter().for_each(|peer| peer.tell_question(&text));
        self.context.pubsub.publish_elsewhere(&peer_topic(app, peer), FRAME, frame);
    }
}

impl Peer {
    /// Writes a frame about an intervention.
    pub(super) fn tell_question(&self, frame: &Bytes) {
        self.expect_reply();
        self.tell(frame);
    }

    fn expect_reply(&self) {
        let mut channels = self.channels.lock();
        channels.free_replies = channels.free_replies.saturating_add(1);
    }

    pub(super) fn take_free_reply(&self) -> bool {
        let mut channels = self.channels.lock();
        channels.free_replies.checked_sub(1).map(|left| channels.free_replies = left).is_some()
    }

    /// Sends a new connection the open questions addressed to its peer.
    pub(super) fn hear_questions(self: &Arc<Self>) {
        let Some(asked) = self.meter.questions.unknown() else { return };
        let peer = self.clone();
        tokio::spawn(async move {
            let (app, realtime) = (peer.app(), &peer.realtime);
            match realtime.questions(app, None, None, 1).await {
                Ok(open) if open.is_empty() => return peer.meter.questions.none_until(asked),
                _ => {}
            }
            let mut after = None;
            loop {
                let part = realtime.questions(app, Some(peer.grant.peer.to_string()), after, PAGE).await;
                let open = match part {
                    Ok(open) => open,
                    Err(error) => return tracing::warn!(%error, "cannot read a peer's interventions"),
                };
                let Some(last) = open.last() else { return };
                after = Some(last.id);
                for asked in &open {
                    peer.expect_reply();
                    // There may be many, so respect backpressure.
                    if !write_patiently(&peer.sink, encoder::text(asked.frame().as_bytes())).await {
                        return;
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
            let asked = peer.realtime.ask_person(peer.app(), question, &peer.grant.peer).await?;
            Ok((None, Some(asked.id)))
        });
        Ok(())
    }

    /// Replies with a question if this peer is its sender or recipient.
    pub(super) fn look_at_question(self: &Arc<Self>, id: InterventionId, request: Option<&str>) {
        self.reply_async(request, async move |peer| {
            let asked = peer.realtime.question(peer.app(), id).await?;
            let is_side = [&asked.to, &asked.from].iter().any(|side| *side == peer.grant.peer.as_str());
            if is_side { Ok((Some(asked.frame()), None)) } else { Err(Problem::NoQuestion) }
        });
    }

    pub(super) fn answer_question(self: &Arc<Self>, id: InterventionId, answer: Json, request: Option<&str>) {
        self.reply_async(request, async move |peer| {
            let realtime = &peer.realtime;
            realtime.answer_question(peer.app(), id, &peer.grant.peer, answer).await?;
            Ok((None, None))
        });
    }

    /// Spawns `work`, which waits for the store, then sends its frame, if any, followed by the reply.
    fn reply_async<F, W>(self: &Arc<Self>, request: Option<&str>, work: W)
    where
        F: Future<Output = Result<(Option<Json>, Option<InterventionId>), Problem>> + Send,
        W: FnOnce(Arc<Self>) -> F + Send + 'static,
    {
        let (peer, request) = (self.clone(), request.map(Box::<str>::from));
        tokio::spawn(async move {
            match (work(peer.clone()).await, request.as_deref()) {
                (Ok((frame, id)), request) => {
                    if let Some(frame) = frame {
                        peer.write(frame.as_bytes());
                    }
                    match (request, id) {
                        (Some(request), Some(id)) => peer.write(&frame::asked(request, id)),
                        _ => peer.acknowledge(request),
                    }
                }
                (Err(problem), request) => peer.refuse(problem, request),
            }
        });
    }
}
