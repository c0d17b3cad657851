//! Runs one child task for each of many inputs.
//!
//! The handler reads the results by calling `next`. When no result is ready, `next` waits for more
//! children to end. Each such wait is called a *pull*, and is recorded like a step. The map saves
//! nothing between pulls, so the handler is free to write output or run steps between two results.
//!
//! A replay repeats the recorded pulls, so the handler sees the results in the same order as
//! before.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use serde_json::{Value, json};

use super::call::{
    ChildEnd, build_creation_request, check_input, child_request, has_outcome, recorded_outcome,
};
use super::options::{ChildIdentity, check_child_options};
use crate::client::tasks::submission::Submission;
use crate::client::tasks::targets::{Target, TaskRequestView, agent_id, is_did, is_id};
use crate::error::{Error, Result};
use crate::json::{items, view};
use crate::worker::attempt::children::{ChildTask, PendingChild};
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::outcomes::{CreatedChild, Outcomes};
use crate::worker::attempt::state::AttemptState;
use crate::worker::operations::going_on::{check_new_record, check_rerun};
use crate::worker::operations::operation::{Listener, Operation};
use crate::worker::operations::rejections::{caught_rejection, record_rejection};
use crate::worker::replay::call_records::{CallRecord, MapInput, is_binding};
use crate::worker::replay::digests::digest;
use crate::worker::replay::records::{RecordKind, RecordStatus, RejectedRequest};
use crate::worker::replay::scope::{OperationIdentity, Wait};

/// The server's default limit on the open children of one task.
const LIMIT: usize = 1_000;
/// A pull (one wait for more results) stops collecting results once they exceed this total size.
/// Its records then fit into one request.
const PULL_BYTES: usize = 128 * 1024;
/// The approximate size of a record without its result.
const RECORD_BYTES: usize = 600;

/// The result of one child task of a [`Map`].
#[derive(Debug)]
#[non_exhaustive]
pub struct MapResult {
    /// The index of the child's input.
    pub index: usize,
    /// The result or error of the child. If the child returned no result, this is the text that the
    /// child wrote.
    pub output: Result<Value>,
}

/// Runs one child task for each input. [`Self::next`] returns the results in the order in which the
/// children end.
#[must_use = "no child is created until `next` is awaited"]
pub struct Map {
    attempt: Arc<Attempt>,
    target: Target,
    inputs: Result<Vec<Value>>,
    limit: usize,
    id: Option<String>,
    fields: Vec<(String, Value)>,
    mapping: Option<RunningMap>,
}

impl Map {
    pub(crate) fn new(attempt: Arc<Attempt>, target: Target, inputs: Result<Vec<Value>>) -> Self {
        Self {
            attempt,
            target,
            inputs,
            limit: LIMIT,
            id: None,
            fields: Vec::new(),
            mapping: None,
        }
    }

    /// Sets the maximum number of unfinished child tasks at any time.
    pub fn limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// Identifies this map in a replay. By default, a map is identified by its target and inputs.
    pub fn id(self, id: &str) -> Self {
        Self {
            id: Some(id.to_owned()),
            ..self
        }
    }

    /// Sets any field of each child's request, such as `deadline_ms`. The field `key` is rejected,
    /// because a replay never repeats a child.
    pub fn field(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields.push((name.to_owned(), value.into()));
        self
    }

    /// Waits for the next child to end. Returns `None` after all children have ended.
    ///
    /// If the server rejects children, this returns the error, and their inputs get no result.
    pub async fn next(&mut self) -> Result<Option<MapResult>> {
        let mapping = match self.mapping.take() {
            Some(mapping) => mapping,
            None => self.start()?,
        };
        Box::pin(self.mapping.insert(mapping).next()).await
    }

    fn start(&self) -> Result<RunningMap> {
        let Self {
            attempt,
            target,
            id,
            ..
        } = self;

        if self.limit == 0 {
            return Err(Error::fatal(
                "the `limit` of task.map() must be a number that is 1 or more",
            ));
        }

        let inputs = self.inputs.clone().map_err(Error::into_fatal)?;
        let parent = attempt.scope()?;
        let first_digests = |name: &str| -> Vec<_> {
            let records = &attempt.state.lock().replay.records;
            let first_items = (1..)
                .map_while(|number| records.get(&format!("{parent}/map:{name}#{number}/call:0#1")));
            first_items.map(|record| record.digest.clone()).collect()
        };

        let children = ChildIdentity {
            id: id.clone(),
            input: inputs.into(),
        };
        let children = children.into_recorded(attempt, |children| {
            let (name, digests) = name_and_digests(target, children);
            first_digests(&name).contains(&digests.into_iter().next())
        });
        let (name, digests) = name_and_digests(target, &children);
        let ChildIdentity { id, input } = &children;

        let field = |name: &str| {
            let found = self.fields.iter().rfind(|(field, _)| field == name);
            found.map_or(&Value::Null, |(_, value)| value)
        };
        check_child_options(attempt, "map", field)?;
        let key = attempt
            .state
            .lock()
            .replay
            .next_key(&parent, format!("map:{name}"));

        // Two maps to the same agent may differ only in their capability or agreement. A second
        // digest, `variant`, lets a replay tell them apart.
        let has_variant = id.is_none() && (is_id(&target.name) || is_did(&target.name));
        let variant =
            has_variant.then(|| digest(json!([field("capability"), field("agreement_id")])));

        let mut mapping = RunningMap {
            variant,
            listener: Listener::new(attempt, &key),
            attempt: attempt.clone(),
            label: id.as_ref().unwrap_or(&target.name).clone(),
            child_target: id.is_none().then(|| target.name.clone()),
            is_new: true,
            limit: self.limit,
            parent,
            progress: MapProgress {
                remaining_count: digests.len(),
                ..MapProgress::default()
            },
            digests,
        };

        for (index, input) in items(input).iter().enumerate() {
            let has_child = mapping
                .restore(index)
                .map_err(|error| attempt.fail_with(error))?;
            if has_child {
                continue;
            }

            let mut submission = Submission::new(attempt.api.clone(), input).to(target);
            for (name, value) in &self.fields {
                submission = submission.field(name, value.clone());
            }
            let request = child_request(submission.reject_streaming()?)?;
            mapping.progress.not_started.push_back((index, request));
        }

        Ok(mapping)
    }
}

/// Returns the name of a map in its records' keys, and the digest of each input.
fn name_and_digests(target: &Target, children: &ChildIdentity) -> (String, Vec<String>) {
    let digests: Vec<_> = items(&children.input)
        .iter()
        .map(|input| digest(json!([target.key(), input])))
        .collect();
    let name = match &children.id {
        Some(id) => id.clone(),
        None => format!("{}:{}", target.key(), digest(json!(digests))),
    };
    (name, digests)
}

/// The inputs for which the server has created no child, and the first of the errors.
#[derive(Default)]
struct Refusal {
    error: Option<Error>,
    indexes: Vec<usize>,
}

/// The stage that each input has reached. Inputs are identified by their index.
#[derive(Default)]
struct MapProgress {
    /// The inputs that have no child yet, each with its task request.
    not_started: VecDeque<(usize, Value)>,
    /// The inputs whose children are running, by child id.
    open: HashMap<String, usize>,
    /// The inputs whose children have ended, but whose results are not recorded yet.
    ended: Vec<(usize, ChildEnd)>,
    /// The inputs whose results are recorded, and can be returned to the handler.
    ready: VecDeque<usize>,
    /// The inputs whose results an earlier attempt saved. The outer key is the number of the pull
    /// (the wait for results) that returned them. The inner key is the result's `order`, and the
    /// value is the input's index.
    recorded: BTreeMap<u32, BTreeMap<Option<u32>, usize>>,
    /// The number of children that are running or being created.
    unfinished: usize,
    /// The number of results that the handler has not received yet.
    remaining_count: usize,
    /// The number of pulls that have finished.
    pulls: u32,
}

struct RunningMap {
    attempt: Arc<Attempt>,
    listener: Listener,
    parent: String,
    label: String,
    /// The map's target, if a replay identifies the map by its inputs.
    child_target: Option<String>,
    /// True if no input has a record, until the map has been checked against the recorded path.
    is_new: bool,
    limit: usize,
    digests: Vec<String>,
    /// A hash of the `capability` and `agreement_id` fields, if the map targets a specific agent.
    /// Two maps that differ only in these fields have the same key. The hash is saved in the
    /// records, so that a replay can tell such maps apart.
    variant: Option<String>,
    progress: MapProgress,
}

impl RunningMap {
    fn swapped(&self) -> Error {
        let label = &self.label;
        Error::diverged(
            Some(label),
            format!(
                "the map() calls to {label} started in a different order than in an earlier attempt. To let a \
             replay tell the calls apart, give each call an id"
            ),
        )
    }

    fn key_of(&self, index: usize) -> String {
        format!("{}/call:{index}#1", self.listener.key)
    }

    /// Restores an input's progress from its record, and returns whether the input already has a
    /// child.
    fn restore(&mut self, index: usize) -> Result<bool> {
        let key = self.key_of(index);
        let AttemptState {
            replay, outcomes, ..
        } = &mut *self.attempt.state.lock();
        let Some(record) = replay.reach_in(&self.parent, &key) else {
            return Ok(false);
        };

        self.is_new = false;
        check_input(record, &self.digests[index], &self.label)?;
        if is_binding(record)
            && record.state.variant.is_some()
            && record.state.variant != self.variant
        {
            return Err(self.swapped());
        }

        if has_outcome(record) {
            self.progress
                .recorded
                .entry(record.state.pull)
                .or_default()
                .insert(record.order, index);
        } else if let Some(child) = &record.child
            && record.status == RecordStatus::Waiting
        {
            self.progress.unfinished += 1;
            self.progress.open.insert(child.clone(), index);
            outcomes.listen(format!("child:{child}"), &self.listener.key);
        } else {
            return Ok(false);
        }

        Ok(true)
    }

    async fn next(&mut self) -> Result<Option<MapResult>> {
        while self.progress.ready.is_empty() && self.progress.remaining_count > 0 {
            let name = format!("{}/pull", &self.listener.key[self.parent.len() + 1..]);
            let identity = OperationIdentity {
                child_target: self.child_target.clone(),
                ..OperationIdentity::new(RecordKind::Call, name, &self.label, None)
            };
            let pull = Operation::begin_in(&self.attempt, &self.parent, identity).await?;
            let pulled = self.pull(&pull).await;
            pull.end(pulled).await?;
        }

        let Some(index) = self.progress.ready.pop_front() else {
            return Ok(None);
        };

        self.progress.remaining_count -= 1;
        let output = self
            .attempt
            .state
            .lock()
            .replay
            .records
            .get(&self.key_of(index))
            .map(recorded_outcome);
        Ok(output.map(|output| MapResult { index, output }))
    }

    async fn pull(&mut self, pull: &Operation) -> Result {
        // A pull has a record only if the server rejected children that the pull asked for.
        if let Some(rejected) = caught_rejection(pull) {
            self.is_new = false;
            self.give_up(&rejected.indexes);
            return Err(pull.replay_error());
        }

        if pull.earlier.is_some() {
            let replay = &mut self.attempt.state.lock().replay;
            let record = replay.records.change(&pull.key);
            record.status = RecordStatus::Withdrawn;
            record.order = None;
        } else if self.is_new {
            check_new_record(&self.attempt, &pull.key, &self.key_of(0)).await?;
        }
        self.is_new = false;

        if !self.progress.recorded.is_empty() {
            return self.replay(pull).await;
        }
        if let Some((index, _)) = self.progress.not_started.front() {
            check_rerun(&self.attempt, &pull.key, &self.key_of(*index)).await?;
        }
        self.run(pull).await
    }

    /// Records that these inputs get no child, and returns the error for the handler.
    fn reject(&mut self, pull: &Operation, error: Error, indexes: Vec<usize>) -> Error {
        self.give_up(&indexes);
        let request = RejectedRequest {
            indexes,
            ..RejectedRequest::default()
        };
        record_rejection(pull, error, request)
    }

    /// Stops waiting for the results of these inputs.
    fn give_up(&mut self, indexes: &[usize]) {
        let indexes: HashSet<_> = indexes.iter().collect();
        let progress = &mut self.progress;
        progress
            .not_started
            .retain(|(index, _)| !indexes.contains(index));
        progress.remaining_count = progress.remaining_count.saturating_sub(indexes.len());
    }

    /// Replays one wait for results (a pull) that an earlier attempt finished. The handler gets the
    /// same results in the same order.
    async fn replay(&mut self, pull: &Operation) -> Result {
        self.progress.pulls += 1;
        let mut unwritten = Vec::new();
        let recorded = self
            .progress
            .recorded
            .remove(&self.progress.pulls)
            .unwrap_or_default();
        for (order, index) in recorded {
            let key = self.key_of(index);
            let replay = &mut self.attempt.state.lock().replay;
            let written = replay
                .records
                .get(&key)
                .map(|record| (record.output.clone(), record.marks.is_some()));
            // The boolean is true if this task's stream already has the record's output, and will
            // keep it. If it is false, the output must be sent again.
            match written.unwrap_or_default() {
                (output, true) => replay.scope_mut(&pull.key).final_parts.extend(output),
                (output, false) => {
                    replay.scope_mut(&pull.key).buffered.extend(output);
                    unwritten.push(key.clone());
                }
            }

            // Reuse the `order` from the earlier attempt, so that operations end in the same
            // sequence as before.
            replay.set_order(&pull.key, order);
            if let Some((race_operation, record)) = replay
                .races
                .get_mut(&pull.key)
                .zip(replay.records.get(&key))
            {
                race_operation.restore(record);
            }

            self.progress.ready.push_back(index);
        }

        if unwritten.is_empty() {
            Ok(())
        } else {
            pull.commit(|_| unwritten).await
        }
    }

    /// Waits until at least one more child has ended. One such wait is called a pull.
    async fn run(&mut self, pull: &Operation) -> Result {
        self.attempt
            .state
            .lock()
            .replay
            .scope_mut(&pull.key)
            .is_restored = !self.progress.open.is_empty();

        if let Err(error) = self.resolve_provider().await {
            let not_started = self.progress.not_started.iter();
            let indexes = not_started.map(|(index, _)| *index).collect();
            return Err(self.reject(pull, error, indexes));
        }

        while self.progress.ended.is_empty() {
            self.create_more();
            // Resolves when the inbox has anything in it. The value is true if a child was created.
            let activity = self
                .listener
                .until(|inbox| inbox.has_items().then_some(!inbox.created.is_empty()));
            let has_created = pull
                .wait(Wait::Children(self.listener.key.clone()), activity)
                .await?;
            if has_created {
                let mut refusal = Refusal::default();
                pull.commit(|state| self.record_created(state, pull, &mut refusal))
                    .await?;
                if let Some(error) = refusal.error {
                    self.progress.unfinished -= refusal.indexes.len();
                    return Err(self.reject(pull, error, refusal.indexes));
                }
            }

            self.read_ends(pull).await?;
        }

        self.create_more();
        pull.commit(|state| self.record_ended(state, pull)).await
    }

    /// If the target agent was given as a decentralized identifier (DID), looks up its agent id.
    /// One lookup serves all children that are still to be created.
    async fn resolve_provider(&mut self) -> Result {
        let not_started = &mut self.progress.not_started;
        let provider = not_started
            .front()
            .map(|(_, task)| view::<TaskRequestView<'_>>(task).provider_agent_id);
        if let Some(did) = provider.filter(|name| is_did(name)) {
            let id = agent_id(&self.attempt.api, did).await?;
            for (_, task) in not_started {
                task["provider_agent_id"] = json!(id);
            }
        }

        Ok(())
    }

    fn create_more(&mut self) {
        while self.progress.unfinished < self.limit
            && let Some((index, task)) = self.progress.not_started.pop_front()
        {
            self.progress.unfinished += 1;
            let key = self.key_of(index);
            let listener = self.listener.key.clone();
            let map_input = Some(MapInput {
                parent: self.parent.clone(),
                name: format!("{}[{index}]", self.label),
                digest: self.digests[index].clone(),
                variant: self.variant.clone(),
            });
            self.attempt.change(|state| {
                let request = build_creation_request(task, &key, state.replay.records.get(&key));
                state.children.queue.push_back(PendingChild {
                    request,
                    record: CallRecord { key, map_input },
                    listener,
                    index,
                });
            });
        }
    }

    /// Records the newly created children, and returns the keys of their records. The other inputs
    /// are added to `refusal`.
    fn record_created(
        &mut self,
        state: &mut AttemptState,
        pull: &Operation,
        refusal: &mut Refusal,
    ) -> Vec<String> {
        let inbox = state.outcomes.inboxes.get_mut(&self.listener.key);
        let mut written = Vec::new();
        for CreatedChild { index, child } in inbox
            .map(|inbox| std::mem::take(&mut inbox.created))
            .unwrap_or_default()
        {
            let Ok(child) = child.map_err(|error| refusal.error.get_or_insert(error)) else {
                refusal.indexes.push(index);
                continue;
            };

            let key = self.key_of(index);
            let id = &child.id;
            let now = state.replay.now();
            let record = state.replay.put(&self.parent, &key);
            record.state.requested = false;
            record.tries += u32::from(record.status != RecordStatus::Running);
            record.status = RecordStatus::Waiting;
            record.child = Some(id.to_owned());
            record.started_ms = now;
            state
                .replay
                .scope_mut(&pull.key)
                .buffered
                .push(child.part(false).into());

            state
                .outcomes
                .listen(format!("child:{id}"), &self.listener.key);
            self.progress.open.insert(id.to_owned(), index);
            written.push(key);
        }

        written
    }

    /// Sorts the ended children by the times at which they ended. Returns `child:<id>` for the
    /// child that ended first, which is the name of its result in `Outcomes`.
    fn sort_ends(&self) -> Option<String> {
        let Outcomes { inboxes, times, .. } = &mut self.attempt.state.lock().outcomes;
        let name_of = |child: &ChildTask| format!("child:{}", child.id);
        let ended = &mut inboxes.get_mut(&self.listener.key)?.ended;
        ended
            .make_contiguous()
            .sort_by_cached_key(|child| times.get(&name_of(child)).copied());
        ended.front().map(name_of)
    }

    /// Reads the results of the ended children. A child leaves the inbox only after its result has
    /// been read, so that dropping `next` loses no result.
    async fn read_ends(&mut self, pull: &Operation) -> Result {
        let is_in_race = self
            .attempt
            .state
            .lock()
            .replay
            .races
            .get(&pull.key)
            .is_some();
        if is_in_race {
            let Some(first) = self.sort_ends() else {
                return Ok(());
            };
            pull.await_outcome_order(&first).await?;
        }

        // In a race, read only one child at a time, so that another branch can run between two
        // results. A limit of 1 byte ends the loop after the first child.
        let bytes_max = if is_in_race { 1 } else { PULL_BYTES };
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(child) = self
                .listener
                .until(|inbox| Some(inbox.ended.front().cloned()))
                .await?
        {
            let index = self
                .progress
                .open
                .get(&child.id)
                .copied()
                .unwrap_or_default();

            let end = ChildEnd::read(&self.attempt, child, None, false).await?;
            self.listener
                .until(|inbox| Some(inbox.ended.pop_front()))
                .await?;

            let (Ok(value) | Err(value)) = &end.outcome;
            bytes += RECORD_BYTES + value.to_string().len();
            self.progress.open.remove(&end.child_id);
            self.progress.unfinished -= 1;
            self.progress.ended.push((index, end));
        }

        Ok(())
    }

    fn record_ended(
        &mut self,
        AttemptState { replay, .. }: &mut AttemptState,
        pull: &Operation,
    ) -> Vec<String> {
        self.progress.pulls += 1;
        let mut written = Vec::new();
        for (index, end) in std::mem::take(&mut self.progress.ended) {
            let key = self.key_of(index);
            replay
                .scope_mut(&pull.key)
                .buffered
                .push(end.part.clone().into());
            // Each branch of a race has its own clock, which decides the winner. `at` is the time
            // on this branch's clock, or `None` outside a race.
            let at = replay.races.finish(&pull.key, replay.now());
            let record = replay.put(&self.parent, &key);
            record.state.at = at;
            record.output = vec![end.part.clone().into()];
            record.state.pull = self.progress.pulls;
            record.ended_ms = None;
            end.fill(record);
            replay.end(&pull.key, &key);
            self.progress.ready.push_back(index);
            written.push(key);
        }

        written
    }
}
