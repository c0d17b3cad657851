//! Handles a connection's requests about interventions. Every request needs the store, so each runs
//! in its own task.
//!
//! `meter.questions` remembers whether the app may have open questions.

use std::sync::Arc;

use muster_protocol::base::ids::InterventionId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::AppPermission;
use muster_protocol::realtime::frame;
use muster_protocol::realtime::intervention::InterventionRequest;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::wire::websocket::encoder;

use super::interventions::Interventions;
use super::replay::RETRY_DELAY;
use super::socket::PeerHandle;
use super::usage::AppMeter;
use crate::egress::{WriteClass, WriteOutcome};
use crate::runtime::span;

/// How many open questions are read at once for a new connection.
const PAGE_SIZE: usize = 20;

#[derive(Clone)]
pub(super) struct QuestionHandler {
    pub interventions: Arc<Interventions>,
    pub peer: Arc<dyn PeerHandle>,
}

impl QuestionHandler {
    /// Sends a new connection the open questions that are addressed to its peer.
    pub fn send_open_questions(self, meter: &Arc<AppMeter>) {
        let Some(version) = meter.questions.unchecked_version() else {
            return;
        };

        let meter = meter.clone();
        span::spawn(async move {
            let app = self.peer.socket().app();
            let any_open = self.interventions.list_open(app, None, None, 1).await;
            if any_open.is_ok_and(|questions| questions.is_empty()) {
                meter.questions.record_none_open(version);
            } else {
                self.write_open_questions().await;
            }
        });
    }

    async fn write_open_questions(&self) {
        let socket = self.peer.socket();
        let mut after = None;

        while socket.is_open() {
            let peer_id = Some(socket.grant.peer.to_string());
            let page = self
                .interventions
                .list_open(socket.app(), peer_id, after, PAGE_SIZE)
                .await;
            let questions = match page {
                Ok(questions) => questions,
                Err(error) => {
                    tracing::warn!(%error, "cannot load a realtime client's open questions; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            let Some(last) = questions.last() else { return };
            after = Some(last.id);

            for question in &questions {
                socket.grant_free_reply();

                // There may be many open questions, so wait whenever the client falls behind.
                let frame = [encoder::text(question.frame().as_bytes())];
                loop {
                    match socket.sink.write(WriteClass::Stream, &frame) {
                        WriteOutcome::Accepted => break,
                        WriteOutcome::Closed => return,
                        WriteOutcome::Full => socket.sink.drained().await,
                    }
                }
            }
        }
    }

    /// Opens a question, and replies with its id.
    pub fn ask(
        self,
        question: InterventionRequest,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        self.peer.socket().grant.check_action(AppPermission::Send)?;

        self.spawn_and_reply(request_id, async move |handler| {
            let socket = handler.peer.socket();
            let opened = handler
                .interventions
                .ask(socket.app(), question, &socket.grant.peer)
                .await?;
            Ok(Some(opened.id))
        });
        Ok(())
    }

    /// Sends a question's current state, if this peer is its sender or its recipient.
    pub fn get(self, id: InterventionId, request_id: Option<&str>) {
        self.spawn_and_reply(request_id, async move |handler| {
            let socket = handler.peer.socket();
            let question = handler.interventions.get(socket.app(), id).await?;

            let peer_id = socket.grant.peer.as_str();
            if question.to != peer_id && question.from != peer_id {
                return Err(Problem::NoQuestion);
            }

            socket.write(question.frame().as_bytes());
            Ok(None)
        });
    }

    pub fn answer(self, id: InterventionId, answer: Json, request_id: Option<&str>) {
        self.spawn_and_reply(request_id, async move |handler| {
            let socket = handler.peer.socket();
            handler
                .interventions
                .answer(socket.app(), id, &socket.grant.peer, answer)
                .await?;
            Ok(None)
        });
    }

    /// Runs `work` in a new task, and then replies to the request. If `work` returns the id of a
    /// new question, the reply includes it.
    fn spawn_and_reply<F, W>(self, request_id: Option<&str>, work: W)
    where
        F: Future<Output = Result<Option<InterventionId>, Problem>> + Send,
        W: FnOnce(Self) -> F + Send + 'static,
    {
        let request_id = request_id.map(Box::<str>::from);
        span::spawn(async move {
            let result = work(self.clone()).await;

            let socket = self.peer.socket();
            match (result, request_id.as_deref()) {
                (Ok(Some(id)), Some(request_id)) => {
                    socket.write(&frame::question_ack(request_id, id))
                }
                (Ok(_), request_id) => socket.acknowledge(request_id),
                (Err(problem), request_id) => socket.refuse(problem, request_id),
            }
        });
    }
}
