//! Runs a child for each of many inputs.
//!
//! It commits only while the handler waits for its next results, in an operation called a *pull*.
//! So the handler may write and run other operations between two results.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use serde_json::{Value, json};

use super::attempt::Attempt;
use super::call::{
    End, check_input, child_request, is_over, outcome_of, request_of, task_part, warn_of_own_key,
};
use super::children::Creation;
use super::operation::{Listener, Operation};
use super::outcomes::Outcomes;
use super::records::{Kind, Status};
use super::scope::{Identity, Wait};
use super::state::State;
use super::waits::digest;
use crate::client::targets::{agent_id, is_did, is_id};
use crate::client::{Submission, Target, text};
use crate::error::{Error, Result};

/// The server's default for one task's open children.
const LIMIT: usize = 1_000;
/// A pull ends with the result that passes this size, so that its commit fits a request.
const PULL_BYTES: usize = 128 * 1024;
/// About the size of a record without its result.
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
    mapping: Option<Mapping>,
}

impl Map {
    pub(super) fn new(attempt: Arc<Attempt>, target: Target, inputs: Result<Vec<Value>>) -> Self {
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

    /// Sets any field of each child's request, such as `deadline_ms`.
    pub fn field(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields.push((name.to_owned(), value.into()));
        self
    }

    /// Waits for the next child to end. Returns `None` after all children have ended.
    pub async fn next(&mut self) -> Result<Option<MapResult>> {
        let mapping = match self.mapping.take() {
            Some(mapping) => mapping,
            None => self.start()?,
        };
        Box::pin(self.mapping.insert(mapping).next()).await
    }

    fn start(&self) -> Result<Mapping> {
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

        let inputs = self
            .inputs
            .as_ref()
            .map_err(|error| error.clone().into_fatal())?;
        let digests: Vec<_> = inputs
            .iter()
            .map(|input| digest(json!([target.key(), input])))
            .collect();

        let name = id
            .clone()
            .unwrap_or_else(|| format!("{}:{}", target.key(), digest(json!(digests))));
        let parent = attempt.scope()?;
        let key = attempt
            .state
            .lock()
            .replay
            .next_key(&parent, format!("map:{name}"));

        let field = |name: &str| {
            self.fields
                .iter()
                .rfind(|(field, _)| field == name)
                .map(|(_, value)| value)
        };

        let has_variant = id.is_none() && (is_id(&target.name) || is_did(&target.name));
        let mut mapping = Mapping {
            variant: has_variant
                .then(|| digest(json!([field("capability"), field("agreement_id")]))),
            capability: field("capability")
                .filter(|_| has_variant)
                .and_then(Value::as_str)
                .map(folded),
            listener: Listener::new(attempt, &key),
            attempt: attempt.clone(),
            label: id.as_ref().unwrap_or(&target.name).clone(),
            limit: self.limit,
            parent,
            progress: Progress {
                unyielded: digests.len(),
                ..Progress::default()
            },
            digests,
        };

        for (index, input) in inputs.iter().enumerate() {
            if !mapping
                .restore(index)
                .map_err(|error| attempt.fail_with(error))?
            {
                let submission = Submission::new(attempt.api.clone(), input).to(target);
                let submission = self.fields.iter().fold(submission, |all, (name, value)| {
                    all.field(name, value.clone())
                });
                warn_of_own_key(attempt, &submission);
                mapping
                    .progress
                    .unbegun
                    .push_back((index, child_request(submission.unstreamed()?)?));
            }
        }

        Ok(mapping)
    }
}

/// Where the inputs are, by their places.
#[derive(Default)]
struct Progress {
    /// With their requests.
    unbegun: VecDeque<(usize, Value)>,
    /// By the child's id.
    open: HashMap<String, usize>,
    ended: Vec<(usize, End)>,
    ready: VecDeque<usize>,
    /// By the pull that has yielded them in an earlier attempt, each after its order.
    recorded: BTreeMap<u32, BTreeMap<Option<u32>, usize>>,
    unended: usize,
    unyielded: usize,
    pulls: u32,
}

struct Mapping {
    attempt: Arc<Attempt>,
    listener: Listener,
    parent: String,
    label: String,
    limit: usize,
    digests: Vec<String>,
    /// The key of a map to an agent lacks a capability or an agreement that is set as a field, so
    /// its records have them.
    variant: Option<String>,
    capability: Option<String>,
    progress: Progress,
}

fn folded(capability: &str) -> String {
    capability.trim().to_lowercase()
}

impl Mapping {
    fn swapped(&self) -> Error {
        let label = &self.label;
        Error::diverged(format!(
            "the map() calls to {label} started in a different order than in an earlier attempt. To let a \
             replay tell the calls apart, give each call an id"
        ))
    }

    fn key_of(&self, index: usize) -> String {
        format!("{}/call:{index}#1", self.listener.key)
    }

    /// Returns whether the input has a child.
    fn restore(&mut self, index: usize) -> Result<bool> {
        let key = self.key_of(index);
        let State {
            replay, outcomes, ..
        } = &mut *self.attempt.state.lock();
        let Some(record) = replay.reach(&key) else {
            return Ok(false);
        };

        check_input(record, &self.digests[index], &self.label)?;
        if record.state.variant.is_some() && record.state.variant != self.variant {
            return Err(self.swapped());
        }

        if is_over(record.status) {
            self.progress
                .recorded
                .entry(record.state.pull)
                .or_default()
                .insert(record.order, index);
        } else if let Some(child) = record
            .child
            .as_ref()
            .filter(|_| record.status == Status::Waiting)
        {
            self.progress.unended += 1;
            self.progress.open.insert(child.clone(), index);
            outcomes.listen(format!("child:{child}"), &self.listener.key);
        } else {
            return Ok(false);
        }

        Ok(true)
    }

    async fn next(&mut self) -> Result<Option<MapResult>> {
        while self.progress.ready.is_empty() && self.progress.unyielded > 0 {
            let name = format!("{}/pull", &self.listener.key[self.parent.len() + 1..]);
            let pull = Operation::begin_in(
                &self.attempt,
                &self.parent,
                Identity::new(Kind::Call, name, "", None),
            )
            .await?;

            let pulled = if self.progress.recorded.is_empty() {
                self.run(&pull).await
            } else {
                self.replay(&pull).await
            };
            pull.end(pulled).await?;
        }

        let Some(index) = self.progress.ready.pop_front() else {
            return Ok(None);
        };

        self.progress.unyielded -= 1;
        let output = self
            .attempt
            .state
            .lock()
            .replay
            .records
            .get(&self.key_of(index))
            .map(outcome_of);
        Ok(output.map(|output| MapResult { index, output }))
    }

    async fn replay(&mut self, pull: &Operation) -> Result {
        self.progress.pulls += 1;
        let mut unwritten = Vec::new();
        for (order, index) in self
            .progress
            .recorded
            .remove(&self.progress.pulls)
            .unwrap_or_default()
        {
            let key = self.key_of(index);
            let replay = &mut self.attempt.state.lock().replay;
            let written = replay
                .records
                .get(&key)
                .map(|record| (record.output.clone(), record.marks.is_some()));
            match written.unwrap_or_default() {
                (output, true) => replay.scope_mut(&pull.key).final_parts.extend(output),
                (output, false) => {
                    replay.scope_mut(&pull.key).held.extend(output);
                    unwritten.push(key.clone());
                }
            }

            replay.set_order(&pull.key, order);
            if let Some((contender, record)) = replay
                .contenders
                .get_mut(&pull.key)
                .zip(replay.records.get(&key))
            {
                contender.restore(record);
            }

            self.progress.ready.push_back(index);
        }

        if unwritten.is_empty() {
            Ok(())
        } else {
            pull.commit(|_| unwritten).await
        }
    }

    async fn run(&mut self, pull: &Operation) -> Result {
        self.attempt
            .state
            .lock()
            .replay
            .scope_mut(&pull.key)
            .is_restored = !self.progress.open.is_empty();

        self.resolve_provider().await?;
        while self.progress.ended.is_empty() {
            self.create_more();
            let has_news = self.listener.until(|inbox| {
                (inbox.created.len() + inbox.ended.len() > 0).then_some(!inbox.created.is_empty())
            });
            if pull
                .wait(Wait::Children(self.listener.key.clone()), has_news)
                .await?
            {
                let mut refusal = None;
                pull.commit(|state| self.record_created(state, pull, &mut refusal))
                    .await?;
                refusal.map_or(Ok(()), Err)?;
            }

            self.read_ends(pull).await?;
        }

        self.create_more();
        pull.commit(|state| self.record_ended(state, pull)).await
    }

    /// Looks a DID up once for all children that are still to be created.
    async fn resolve_provider(&mut self) -> Result {
        let unbegun = &mut self.progress.unbegun;
        let provider = unbegun
            .front()
            .map(|(_, task)| text(&task["provider_agent_id"]));
        if let Some(did) = provider.filter(|name| is_did(name)) {
            let id = agent_id(&self.attempt.api, did).await?;
            unbegun
                .iter_mut()
                .for_each(|(_, task)| task["provider_agent_id"] = json!(id));
        }

        Ok(())
    }

    fn create_more(&mut self) {
        while self.progress.unended < self.limit
            && let Some((index, task)) = self.progress.unbegun.pop_front()
        {
            self.progress.unended += 1;
            let key = self.key_of(index);
            let listener = self.listener.key.clone();
            self.attempt.change(|state| {
                let request = request_of(task, &key, state.replay.records.get(&key));
                state.children.queue.push_back(Creation {
                    request,
                    listener,
                    index,
                });
            });
        }
    }

    fn record_created(
        &mut self,
        state: &mut State,
        pull: &Operation,
        refusal: &mut Option<Error>,
    ) -> Vec<String> {
        let inbox = state.outcomes.inboxes.get_mut(&self.listener.key);
        let mut written = Vec::new();
        for (index, child) in inbox
            .map(|inbox| std::mem::take(&mut inbox.created))
            .unwrap_or_default()
        {
            let Ok(child) = child.map_err(|error| refusal.get_or_insert(error)) else {
                continue;
            };

            // A lost attempt may have created a child under this key for another map.
            if self
                .capability
                .as_ref()
                .is_some_and(|own| *own != folded(text(&child["capability"])))
            {
                *refusal = Some(self.swapped());
                continue;
            }

            let key = self.key_of(index);
            let id = text(&child["id"]);
            let now = state.replay.now();
            let tries = state
                .replay
                .records
                .get(&key)
                .map_or(1, |record| record.tries + 1);

            let record = state.replay.put(&self.parent, &key);
            record.state.variant.clone_from(&self.variant);
            record.kind = Kind::Call;
            record.name = format!("{}[{index}]", self.label);
            record.digest = Some(self.digests[index].clone());
            record.status = Status::Waiting;
            record.child = Some(id.to_owned());
            record.tries = tries;
            record.started_ms = now;
            state
                .replay
                .scope_mut(&pull.key)
                .held
                .push(task_part(&child).into());

            state
                .outcomes
                .listen(format!("child:{id}"), &self.listener.key);
            self.progress.open.insert(id.to_owned(), index);
            written.push(key);
        }

        written
    }

    /// Puts the children that have ended into the order of their times, and returns the name of the
    /// first one's outcome.
    fn sort_ends(&self) -> Option<String> {
        let Outcomes { inboxes, times, .. } = &mut self.attempt.state.lock().outcomes;
        let name_of = |child: &Value| format!("child:{}", text(&child["id"]));
        let ended = &mut inboxes.get_mut(&self.listener.key)?.ended;
        ended
            .make_contiguous()
            .sort_by_cached_key(|child| times.get(&name_of(child)).copied());
        ended.front().map(name_of)
    }

    /// A child leaves the inbox only once its result is read, so that a dropped `next` loses none.
    async fn read_ends(&mut self, pull: &Operation) -> Result {
        let is_in_race = self
            .attempt
            .state
            .lock()
            .replay
            .contenders
            .get(&pull.key)
            .is_some();
        if is_in_race {
            let Some(first) = self.sort_ends() else {
                return Ok(());
            };
            pull.order_outcome(&first).await?;
        }

        let mut bytes = 0;
        // In a race, another branch may come between any two children.
        while bytes < if is_in_race { 1 } else { PULL_BYTES }
            && let Some(child) = self
                .listener
                .until(|inbox| Some(inbox.ended.front().cloned()))
                .await?
        {
            let index = self
                .progress
                .open
                .get(text(&child["id"]))
                .copied()
                .unwrap_or_default();

            let end = End::of(&self.attempt, child, None).await?;
            self.listener
                .until(|inbox| Some(inbox.ended.pop_front()))
                .await?;
            let (Ok(value) | Err(value)) = &end.outcome;
            bytes += RECORD_BYTES + value.to_string().len();
            self.progress.open.remove(text(&end.part["id"]));
            self.progress.unended -= 1;
            self.progress.ended.push((index, end));
        }

        Ok(())
    }

    fn record_ended(&mut self, State { replay, .. }: &mut State, pull: &Operation) -> Vec<String> {
        self.progress.pulls += 1;
        let mut written = Vec::new();
        for (index, end) in std::mem::take(&mut self.progress.ended) {
            let key = self.key_of(index);
            replay
                .scope_mut(&pull.key)
                .held
                .push(end.part.clone().into());
            let at = replay.contenders.finish(&pull.key, replay.now());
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
