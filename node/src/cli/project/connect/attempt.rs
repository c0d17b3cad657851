//! Runs one attempt of a task for `muster connect`. The attempt reads the conversation history, and
//! calls the user's agent or model server (the upstream server). It then writes that server's
//! response to the task's stream.
//!
//! If the task is cancelled or assigned to another worker, the attempt's future is dropped.
//! Dropping the future closes the request to the upstream server.
//!
//! This module uses `RawClaim`, the client library's low-level handle to a task that this worker
//! has taken. Because the handle is low-level, the module itself has to report two outcomes to the
//! node. If the attempt fails, the module sends `fail`. If the upstream server asks a question, the
//! module sends `release`, which pauses the task until the question is answered.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::Uri;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt;
use muster_agents::Error;
use muster_agents::connector::{ResponseBody, with_causes};
use muster_agents::worker::{RawClaim, Task};
use muster_protocol::agents::handlers::relay_cleanup_name;
use muster_protocol::base::json::Json;
use muster_protocol::protocol_endpoints::a2a::card::ServerInterface;
use muster_protocol::protocol_endpoints::a2a::decoder::{
    abandoned_remote_task_id, cancel_request, parse_remote_task_id,
};
use muster_protocol::protocol_endpoints::history::Turn;
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::protocol_endpoints::relay::response::ResponseReader;
use muster_protocol::protocol_endpoints::relay::running_tools::RunningTools;
use muster_protocol::protocol_endpoints::relay::warnings::RelayWarning;
use muster_protocol::protocol_endpoints::relay::written_parts::WrittenParts;
use muster_protocol::protocol_endpoints::relay::{
    RelayFailure, RelayOutcome, RelayRequest, RelayedTask, merge_into_chunks,
};
use muster_protocol::protocol_endpoints::responses::decoder::{
    rejects_encrypted_reasoning, without_encrypted_reasoning,
};
use muster_protocol::protocol_endpoints::tokens::token_meters;
use muster_protocol::protocol_endpoints::{a2a, ag_ui, ai_sdk, openai, responses};
use muster_protocol::streams::part::StreamPart;
use muster_protocol::usage::uncounted::is_model_meter;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{Sleep, timeout};

use super::{UpstreamProtocol, UpstreamRelay};
use crate::cli::common::output;

/// The maximum number of decoded response frames that can wait to be written to the task. When the
/// buffer is full, the relay stops reading from the upstream server.
const BUFFERED_FRAMES_MAX: usize = 256;
/// Pieces of text that arrive within this interval are combined into one chunk. This keeps the
/// number of chunks per second below the node's default rate limits.
const DELTA_BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// How often to poll an upstream server that does not stream its result.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for background work after an attempt, such as cancelling an A2A task.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(30);
/// An A2A task that runs for this long gets a cleanup, in case the relay is killed. A shorter task is
/// spared that request to the node.
const CLEANUP_DELAY: Duration = Duration::from_secs(2);
/// The characters to percent-encode in an end user's name, which may contain characters that are
/// not valid in a header.
const HEADER_ESCAPES: &AsciiSet = &CONTROLS.add(b'%').add(b' ');

/// The input of a cleanup task, which cancels a task of the upstream A2A server.
#[derive(Serialize, Deserialize)]
struct RemoteCancellation {
    remote_task_id: String,
    /// The headers that identify the original task and its end user. A cleanup has no end user, and
    /// the original task may have been deleted when the cleanup runs.
    headers: BTreeMap<String, String>,
}

struct RelayAttempt {
    relay: Arc<UpstreamRelay>,
    claim: RawClaim,
    /// The id of the matching task on the upstream A2A (Agent2Agent protocol) server. If the Muster
    /// task is cancelled or fails, `drop` uses this id to cancel the upstream task too.
    remote_task_id: Option<String>,
    /// Fires when a running A2A task needs its cleanup. It is `None` once it has fired.
    cleanup_timer: Option<Pin<Box<Sleep>>>,
    /// Whether the task's output has any text of an answer.
    has_answer_text: bool,
    /// Set if the model has reached its token limit, and has written no text since.
    token_limit_warning: Option<RelayWarning>,
    /// The warnings that this attempt has stored. Their number is small, because their texts do not
    /// depend on the response.
    warnings: Vec<RelayWarning>,
}

/// Runs the attempt, and returns the task's output if the task completed.
pub(super) async fn run(relay: Arc<UpstreamRelay>, claim: RawClaim) -> Result<Option<Json>, Error> {
    let mut attempt = RelayAttempt {
        relay,
        claim,
        remote_task_id: None,
        cleanup_timer: Some(Box::pin(tokio::time::sleep(CLEANUP_DELAY))),
        has_answer_text: false,
        token_limit_warning: None,
        warnings: Vec::new(),
    };
    let outcome = Box::pin(attempt.run_to_outcome())
        .await
        .unwrap_or_else(RelayOutcome::Failed);
    // The upstream task keeps running for the next try, but this try may have been the last one.
    if matches!(&outcome, RelayOutcome::Failed(failure) if failure.retry) {
        // The attempt's own failure matters more than a failure of this request.
        let _ = Box::pin(attempt.defer_remote_cancellation()).await;
    }
    // The attempt has run to its end, so `drop` must not try to cancel the upstream task.
    attempt.remote_task_id = None;

    let failure = match outcome {
        RelayOutcome::Completed(output) => return Ok(output),
        RelayOutcome::EndedWithToolResults { .. } | RelayOutcome::NeedsPolling => return Ok(None),
        RelayOutcome::NeedsAnswers(questions) => attempt
            .send_action("release", Object::default().with("questions", &questions))
            .await
            .err(),
        RelayOutcome::Failed(failure) => Some(failure),
    };
    if let Some(failure) = failure {
        let claim = &attempt.claim;
        let url = &attempt.relay.server.url;
        output::print_to_stderr(&format!(
            "task {} failed in attempt {} at {}{}: {}",
            output::format_value(&claim.task()["id"]),
            claim.attempt(),
            url.host().unwrap_or_default(),
            url.path(),
            output::escape_for_terminal(&failure.message)
        ));

        attempt
            .send_action("fail", failure.fields())
            .await
            .map_err(|_| Error::fatal(&failure.message))?;
    }

    // The outcome has been reported above, so the library must not report another one.
    attempt.claim.forget().await
}

/// Runs the cleanup that `defer_remote_cancellation` has registered.
pub(super) async fn clean_up(relay: Arc<UpstreamRelay>, task: Task) -> Result<(), Error> {
    let input = RawClaim::from(task).task()["input"].clone();
    let cancellation: RemoteCancellation = serde_json::from_value(input)?;
    let headers: HeaderMap = cancellation
        .headers
        .into_iter()
        .filter_map(|(name, value)| {
            Some((
                name.parse::<HeaderName>().ok()?,
                value.parse::<HeaderValue>().ok()?,
            ))
        })
        .collect();

    match cancel_remote_task(&relay, &cancellation.remote_task_id, &headers).await {
        Err(failure) if failure.retry => Err(Error::new(failure.message)),
        // A server may reject the request because its task has already ended.
        _ => Ok(()),
    }
}

/// Converts an error from the Muster node into a failure of the attempt.
fn failure_from_node_error(error: Error) -> RelayFailure {
    RelayFailure {
        retry: error.is_retryable(),
        ..RelayFailure::permanent(error.code().unwrap_or("failed"), error.to_string())
    }
}

fn idle_timeout_failure(idle_timeout: Duration) -> RelayFailure {
    let seconds = idle_timeout.as_secs();
    RelayFailure::transient(format!(
        "the server has sent nothing for {seconds} s. If your server needs more time to respond, run \
         `muster connect` with a higher --idle-timeout"
    ))
}

impl RelayAttempt {
    /// Sends requests to the upstream server until the attempt has an outcome. One request is not
    /// always enough. A response that ends with tool results may need a follow-up request, and a
    /// server that does not stream must be polled.
    async fn run_to_outcome(&mut self) -> Result<RelayOutcome, RelayFailure> {
        let requests_max = self.relay.requests_max.unwrap_or(1);
        let mut request_count = 0_u16;
        loop {
            let claimed = self.load_input().await?;
            self.remote_task_id = claimed
                .turn
                .parts
                .iter()
                .rev()
                .find_map(parse_remote_task_id);
            self.has_answer_text = claimed.turn.parts.iter().any(StreamPart::is_answer_text);
            if request_count == 0 {
                Box::pin(self.warn_of_omissions(&claimed)).await?;
                Box::pin(self.cancel_abandoned_task(&claimed)).await;
            }

            let outcome = self.relay_request(&claimed, request_count == 0).await?;
            request_count = request_count.saturating_add(1);

            match outcome {
                RelayOutcome::EndedWithToolResults { .. } if request_count < requests_max => {}
                RelayOutcome::NeedsPolling if request_count == 1 => {}
                RelayOutcome::NeedsPolling => tokio::time::sleep(POLL_INTERVAL).await,
                RelayOutcome::NeedsAnswers(questions) => {
                    Box::pin(self.defer_remote_cancellation()).await?;
                    return Ok(RelayOutcome::NeedsAnswers(
                        claimed.with_unique_ids(questions),
                    ));
                }
                RelayOutcome::Failed(failure) => return Err(failure),
                outcome => {
                    self.warn_if_budget_is_unused().await?;
                    if let Some(warning) = self.truncation_warning(&outcome) {
                        self.report_truncation(warning).await?;
                    }
                    return Ok(outcome);
                }
            }
        }
    }

    /// Returns why the answer is incomplete, if it is. `--steps 1` says that the route ends with tool
    /// results on purpose.
    fn truncation_warning(&self, outcome: &RelayOutcome) -> Option<RelayWarning> {
        if self.token_limit_warning.is_some() {
            return self.token_limit_warning.clone();
        }
        let RelayOutcome::EndedWithToolResults { is_unfinished } = *outcome else {
            return None;
        };

        match self.relay.requests_max {
            Some(2..) => Some(RelayWarning::steps_used_up()),
            None if is_unfinished || !self.has_answer_text => {
                Some(RelayWarning::ended_after_tools())
            }
            _ => None,
        }
    }

    /// Fails a task whose answer is incomplete. A turn only gets a warning, because its user sees
    /// where the answer ends, and can ask for the rest.
    async fn report_truncation(&mut self, warning: RelayWarning) -> Result<(), RelayFailure> {
        let is_turn = self.claim.task()["conversation_id"].is_string();
        if is_turn {
            self.warn(warning).await
        } else {
            Err(warning.into_failure())
        }
    }

    /// Registers a cleanup task that cancels the upstream A2A task. A task can end while no relay runs
    /// it, for example while it waits for an answer or after its relay was killed.
    async fn defer_remote_cancellation(&self) -> Result<(), RelayFailure> {
        let Some(remote_task_id) = &self.remote_task_id else {
            return Ok(());
        };

        let capability = self.claim.task()["capability"].as_str().unwrap_or_default();
        let handler = relay_cleanup_name(capability);

        // Without the attempt's number, all questions of a task register the same cleanup.
        let mut headers = BTreeMap::new();
        for (name, value) in &self.request_headers(false) {
            if name != "muster-attempt"
                && let Ok(text) = value.to_str()
            {
                headers.insert(name.to_string(), text.to_owned());
            }
        }

        let input = serde_json::json!(RemoteCancellation {
            remote_task_id: remote_task_id.clone(),
            headers,
        });
        let deferred = self.claim.defer_if_unsuccessful(&handler, input).await;
        match deferred {
            Err(error) if error.is_retryable() => Err(failure_from_node_error(error)),
            // The attempt must go on even if the node allows no cleanup for this task.
            Err(error) => {
                output::print_to_stderr(&output::escape_for_terminal(&format!(
                    "the server's task {remote_task_id} may not be cancelled if Muster's task ends \
                     while no relay runs it: {error}"
                )));
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Cancels the A2A task that the previous turn has left waiting. That turn may have no cleanup,
    /// for example because registering the cleanup failed.
    async fn cancel_abandoned_task(&self, claimed: &RelayedTask) {
        if self.relay.protocol == UpstreamProtocol::A2a
            && let Some(abandoned) = abandoned_remote_task_id(claimed)
        {
            let headers = self.request_headers(false);
            // The failure has been printed, and does not concern this turn.
            let _ = cancel_remote_task(&self.relay, &abandoned, &headers).await;
        }
    }

    fn is_model_server(&self) -> bool {
        matches!(
            self.relay.protocol,
            UpstreamProtocol::Openai | UpstreamProtocol::Responses
        )
    }

    /// Returns the task's usage if a budget limits its tokens or cost.
    async fn usage_under_model_budget(&self) -> Result<Option<serde_json::Value>, Error> {
        if !self.claim.has_budget() {
            return Ok(None);
        }

        let usage = self.claim.read_usage().await?;
        let limited = usage["limited"].as_array().into_iter().flatten();
        let is_limited = limited
            .filter_map(serde_json::Value::as_str)
            .any(is_model_meter);
        Ok(is_limited.then_some(usage))
    }

    /// Warns if an agent server completes a task that has a budget but no usage. The node is asked,
    /// because the server may have reported its usage there instead of in a response. The task does
    /// not fail, because the server may have used no model, or one that somebody else pays for.
    async fn warn_if_budget_is_unused(&mut self) -> Result<(), RelayFailure> {
        // A failed check is no reason to discard the server's answer.
        if !self.is_model_server()
            && let Ok(Some(usage)) = self.usage_under_model_budget().await
            && usage["own"]
                .as_object()
                .is_some_and(serde_json::Map::is_empty)
        {
            self.warn(RelayWarning::budget_without_usage()).await?;
        }
        Ok(())
    }

    /// Warns of options and content that will not reach the server.
    async fn warn_of_omissions(&mut self, claimed: &RelayedTask) -> Result<(), RelayFailure> {
        let warning = RelayWarning::for_options(claimed, |probe| {
            self.build_request(probe, &ServerInterface::WITHOUT_CARD, true)
                .0
        });
        let attachment_warning = match self.relay.protocol {
            UpstreamProtocol::Openai => RelayWarning::for_chat_attachments(claimed),
            UpstreamProtocol::Responses => RelayWarning::for_responses_attachments(claimed),
            _ => None,
        };

        let warnings = [
            warning,
            attachment_warning,
            RelayWarning::for_history(claimed),
        ];
        for warning in warnings.into_iter().flatten() {
            self.warn(warning).await?;
        }

        Ok(())
    }

    /// Loads the task's input and the earlier turns of its conversation.
    async fn load_input(&self) -> Result<RelayedTask, RelayFailure> {
        let task = self.claim.task();
        let mut earlier = self
            .claim
            .last_turns(self.relay.history_turns_max)
            .await
            .map_err(failure_from_node_error)?;
        let turn: Turn = earlier.pop().ok_or_else(|| {
            RelayFailure::transient(
                "`muster connect` requested the task's input, but Muster returned an empty response",
            )
        })?;

        let thread = task["conversation_id"]
            .as_str()
            .map_or_else(|| turn.id.to_string(), str::to_owned);
        Ok(RelayedTask {
            earlier_turns: earlier,
            turn,
            thread_id: thread,
            attempt: self.claim.attempt(),
            is_from_end_user: !task["external_client"].is_null(),
            allowed_end_user_options: self.relay.end_user_fields.clone(),
        })
    }

    fn request_headers(&self, is_streamed: bool) -> HeaderMap {
        let task = self.claim.task();
        let headers = [
            ("muster-task", task["id"].as_str().map(str::to_owned)),
            ("muster-work-id", Some(self.claim.work_id().to_owned())),
            ("muster-attempt", Some(self.claim.attempt().to_string())),
            (
                "muster-client",
                task["client_agent_id"].as_str().map(str::to_owned),
            ),
            (
                "muster-end-user",
                self.claim
                    .user()
                    .map(|user| utf8_percent_encode(user, HEADER_ESCAPES).to_string()),
            ),
            (
                "traceparent",
                task["metadata"]["traceparent"].as_str().map(str::to_owned),
            ),
            (
                "a2a-version",
                (self.relay.protocol == UpstreamProtocol::A2a).then(|| a2a::VERSION.into()),
            ),
            ("accept", is_streamed.then(|| "text/event-stream".into())),
        ];

        headers
            .into_iter()
            .filter_map(|(name, value)| {
                Some((
                    HeaderName::from_static(name),
                    HeaderValue::try_from(value?).ok()?,
                ))
            })
            .collect()
    }

    /// Builds the next request in the server's protocol. The last two arguments matter only for an
    /// A2A server.
    fn build_request(
        &self,
        claimed: &RelayedTask,
        interface: &ServerInterface,
        may_subscribe: bool,
    ) -> RelayRequest {
        let capability = self.claim.task()["capability"].as_str();
        let model = self
            .relay
            .model
            .as_deref()
            .or(capability)
            .unwrap_or_default();

        match self.relay.protocol {
            UpstreamProtocol::AiSdk => ai_sdk::decoder::build_request(claimed),
            UpstreamProtocol::AgUi => ag_ui::decoder::build_request(claimed),
            UpstreamProtocol::Openai => openai::decoder::build_request(claimed, model),
            UpstreamProtocol::Responses => responses::decoder::build_request(claimed, model),
            UpstreamProtocol::A2a => a2a::decoder::build_request(claimed, interface, may_subscribe),
        }
    }

    /// Sends one request upstream, and writes the response to the task's stream as it arrives.
    async fn relay_request(
        &mut self,
        claimed: &RelayedTask,
        is_first: bool,
    ) -> Result<RelayOutcome, RelayFailure> {
        let is_model_server = self.is_model_server();
        if is_model_server {
            // Wait until the owner's rate limits allow one more request to the model.
            self.claim
                .acquire(serde_json::json!({ "requests": 1 }))
                .await
                .map_err(failure_from_node_error)?;
        }

        let server = &self.relay.server;
        let without_card = ServerInterface::WITHOUT_CARD;
        let (url, interface) = match self.relay.protocol {
            UpstreamProtocol::AiSdk | UpstreamProtocol::AgUi => (server.url.clone(), &without_card),
            UpstreamProtocol::Openai => (server.model_url("/chat/completions"), &without_card),
            UpstreamProtocol::Responses => (server.model_url("/responses"), &without_card),
            UpstreamProtocol::A2a => {
                let (url, interface) = Box::pin(server.a2a_endpoint()).await?;
                (url.clone(), interface)
            }
        };
        let (body, decoder) = self.build_request(claimed, interface, is_first);

        let headers = self.request_headers(decoder.is_streamed());
        let idle_timeout = self.relay.idle_timeout;
        let posted = timeout(idle_timeout, Box::pin(self.post(url, &headers, &body))).await;
        let response = posted.map_err(|_| idle_timeout_failure(idle_timeout))??;

        let (sender, receiver) = mpsc::channel(BUFFERED_FRAMES_MAX);
        let reading = async {
            Ok(read_response(response, ResponseReader::new(decoder), idle_timeout, sender).await)
        };
        let mut running_tools = RunningTools::approved_in(&claimed.turn.parts);
        let may_replace_text = self.relay.protocol == UpstreamProtocol::A2a;
        let written = may_replace_text.then(|| WrittenParts::after(&claimed.turn.parts));
        let writing = self.write_parts(receiver, &mut running_tools, written);
        let (outcome, has_usage) = tokio::try_join!(reading, writing)?;

        if is_model_server && !has_usage {
            // A budget that counts nothing would let every later task spend too.
            if !matches!(outcome, RelayOutcome::Failed(_)) {
                let usage = self.usage_under_model_budget().await;
                if usage.map_err(failure_from_node_error)?.is_some() {
                    return Err(RelayWarning::usage_missing().into_failure());
                }
            }
            self.warn(RelayWarning::usage_missing()).await?;
        }
        let is_retried = matches!(&outcome, RelayOutcome::Failed(failure) if failure.retry);
        if is_retried && !is_model_server && !running_tools.is_empty() {
            self.warn(RelayWarning::tool_interrupted()).await?;
        }
        Ok(outcome)
    }

    /// Posts the request. A request to the OpenAI Responses API asks for the model's reasoning in
    /// encrypted form. If the server rejects that option, the request is repeated without it.
    async fn post(
        &self,
        url: Uri,
        headers: &HeaderMap,
        body: &Object,
    ) -> Result<ResponseBody, RelayFailure> {
        let UpstreamRelay {
            server,
            protocol,
            rejects_encrypted_reasoning: is_option_rejected,
            ..
        } = &*self.relay;
        if !is_option_rejected.load(Ordering::Relaxed) {
            match server.post(url.clone(), headers, body).await {
                Err(failure)
                    if *protocol == UpstreamProtocol::Responses
                        && rejects_encrypted_reasoning(&failure) => {}
                posted => return posted,
            }
        }

        let response = server
            .post(url, headers, &without_encrypted_reasoning(body))
            .await?;
        is_option_rejected.store(true, Ordering::Relaxed);
        Ok(response)
    }

    /// Writes the decoded parts to the task's stream. Only one chunk is in flight at a time, so
    /// that a retry cannot reorder the chunks. Returns whether the parts had token counts.
    async fn write_parts(
        &mut self,
        mut receiver: mpsc::Receiver<Vec<StreamPart>>,
        running_tools: &mut RunningTools,
        mut written: Option<WrittenParts>,
    ) -> Result<bool, RelayFailure> {
        let mut has_usage = false;
        let mut frames = Vec::new();
        while self.receive_frames(&mut receiver, &mut frames).await? > 0 {
            let batch_interval = tokio::time::sleep(DELTA_BATCH_INTERVAL);
            let has_deltas = frames.iter().flatten().any(|part| part.text.is_some());
            self.remote_task_id = frames
                .iter()
                .flatten()
                .find_map(parse_remote_task_id)
                .or(self.remote_task_id.take());

            for part in frames.iter().flatten() {
                if part.is_answer_text() {
                    self.has_answer_text = true;
                    self.token_limit_warning = None;
                } else if let Some(warning) = RelayWarning::for_token_limit(part) {
                    self.token_limit_warning = Some(warning);
                }
                running_tools.track(part);
            }

            // Report the model's token counts as the task's usage.
            let usage_reports: Vec<_> = frames.iter().flatten().filter_map(token_meters).collect();
            has_usage |= !usage_reports.is_empty();
            for used in usage_reports {
                self.claim
                    .report(used)
                    .await
                    .map_err(failure_from_node_error)?;
            }

            let parts = frames.drain(..).flatten();
            let chunks = match &mut written {
                Some(written) => written.add(parts.collect()),
                None => merge_into_chunks(parts),
            };
            for chunk in chunks {
                self.send_action(
                    "stream_chunk",
                    chunk.with("idempotency_key", &self.claim.next_key()),
                )
                .await?;
            }

            if has_deltas && !receiver.is_closed() {
                batch_interval.await;
            }
        }

        Ok(has_usage)
    }

    /// Waits for more frames, and returns their number, which is 0 at the end of the response.
    /// Meanwhile, registers the cleanup for the upstream A2A task when that is due.
    async fn receive_frames(
        &mut self,
        receiver: &mut mpsc::Receiver<Vec<StreamPart>>,
        frames: &mut Vec<Vec<StreamPart>>,
    ) -> Result<usize, RelayFailure> {
        if self.remote_task_id.is_some()
            && let Some(timer) = &mut self.cleanup_timer
        {
            tokio::select! {
                biased;
                () = timer => {}
                count = receiver.recv_many(frames, BUFFERED_FRAMES_MAX) => return Ok(count),
            }

            self.cleanup_timer = None;
            Box::pin(self.defer_remote_cancellation()).await?;
        }

        Ok(receiver.recv_many(frames, BUFFERED_FRAMES_MAX).await)
    }

    /// Stores a warning with the task, unless this attempt has already done so.
    async fn warn(&mut self, warning: RelayWarning) -> Result<(), RelayFailure> {
        if self.warnings.contains(&warning) {
            return Ok(());
        }

        let fields = Object::default().with("warnings", &[&warning]);
        self.warnings.push(warning);
        self.send_action("renew", fields).await
    }

    /// Sends a worker action, such as `fail` or `stream_chunk`, to the Muster node.
    async fn send_action(&self, action: &str, fields: Object) -> Result<(), RelayFailure> {
        let payload = fields
            .with("task_id", &self.claim.task()["id"])
            .with("attempt", &self.claim.attempt());
        self.claim
            .send(
                action,
                String::from_utf8(payload.encode()).unwrap_or_default(),
            )
            .await
            .map_err(failure_from_node_error)
    }
}

/// Decodes the upstream response into parts, and passes them to the writer through `sender`.
async fn read_response(
    mut response: ResponseBody,
    mut reader: ResponseReader,
    idle_timeout: Duration,
    sender: mpsc::Sender<Vec<StreamPart>>,
) -> RelayOutcome {
    let mut parts = Vec::new();
    let outcome = loop {
        let frame = match timeout(idle_timeout, response.frame()).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(None) => break reader.end(&mut parts),
            Ok(Some(Err(error))) => {
                let cause = with_causes(&error);
                break reader.abandon(
                    RelayFailure::transient(format!("the server's response broke off: {cause}")),
                    &mut parts,
                );
            }
            Err(_) => break reader.abandon(idle_timeout_failure(idle_timeout), &mut parts),
        };

        if let Some(outcome) = reader.push(&frame.into_data().unwrap_or_default(), &mut parts) {
            break outcome;
        }
        // Sending fails only if the writer has failed, and the writer reports that error itself.
        let _ = sender.send(std::mem::take(&mut parts)).await;
    };

    let _ = sender.send(parts).await;

    // Keep reading the response in the background until it ends. The server may still be saving its
    // result, and would treat a closed connection as a request to stop.
    if !matches!(outcome, RelayOutcome::Failed(_)) {
        tokio::spawn(timeout(BACKGROUND_TIMEOUT, async move {
            while let Some(Ok(_)) = response.frame().await {}
        }));
    }

    outcome
}

/// Asks the A2A server to cancel one of its tasks. A failure is printed and returned.
async fn cancel_remote_task(
    relay: &UpstreamRelay,
    remote_task_id: &str,
    headers: &HeaderMap,
) -> Result<(), RelayFailure> {
    let posting = async {
        let (url, interface) = relay.server.a2a_endpoint().await?;
        let request = cancel_request(remote_task_id, interface);
        relay.server.post(url.clone(), headers, &request).await
    };

    let mut failure = match timeout(BACKGROUND_TIMEOUT, Box::pin(posting)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(failure)) => failure,
        Err(_) => RelayFailure::transient("the server did not respond"),
    };
    failure.message = format!(
        "the server's task {remote_task_id} was not cancelled: {}",
        failure.message
    );
    output::print_to_stderr(&output::escape_for_terminal(&failure.message));
    Err(failure)
}

impl Drop for RelayAttempt {
    /// Cancels the upstream A2A task if the Muster task was cancelled or has failed. This is needed
    /// because closing the request does not stop an A2A task. If the Muster task is still open, the
    /// A2A task is left running for the next attempt to continue.
    fn drop(&mut self) {
        let Some(remote_task_id) = self.remote_task_id.take() else {
            return;
        };

        let relay = self.relay.clone();
        let claim = self.claim.clone();
        let headers = self.request_headers(false);
        let cancel = async move {
            claim
                .read_task()
                .await
                .ok()
                .filter(|task| task["status"] == "cancelled" || task["status"] == "failed")?;
            cancel_remote_task(&relay, &remote_task_id, &headers)
                .await
                .ok()
        };
        tokio::spawn(timeout(BACKGROUND_TIMEOUT, Box::pin(cancel)));
    }
}
