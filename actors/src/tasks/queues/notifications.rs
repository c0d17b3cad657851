//! Publishes the results of a round to clients, workers without a socket, streams and other nodes.

use std::sync::Arc;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics::Event;
use muster_protocol::tasks::channel::Side;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::queues::Lane;
use muster_protocol::tasks::queues::event::{Effect, Reason};
use muster_protocol::tasks::queues::job::Job;
use muster_protocol::tasks::queues::turn::START;
use muster_protocol::tasks::task::{Task, TaskStatus, TaskView};
use muster_protocol::wire::topic::{agent_topic, event, hirer_topic};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::periodic::LOOK_MS;
use super::{Command, Queues};
use crate::ports::store::{RoundResult, WorkGroup};
use crate::pubsub::Listener;
use crate::tasks::{Tasks, channel};

/// Only nodes that support queues subscribe, so older nodes never receive these hints.
const TOPIC: &str = "work:nodes";
const HINTS: &str = "hints";

/// Hints between nodes. A lost one is recovered from the store, a second later or when a link is reset.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Hints {
    pub queued: Vec<(Lane, i64)>,
    /// Work whose claim or record has changed, with its provider if that is known.
    pub changed: Vec<(TaskId, Option<AgentId>)>,
    pub agents: Vec<AgentId>,
    pub groups: Vec<WorkGroup>,
}

impl Listener for Queues {
    fn hear(&self, _event: &str, payload: &Json) {
        let Ok(hints) = payload.parse::<Hints>() else { return };
        if !hints.changed.is_empty() {
            self.send(Command::Changed(hints.changed.iter().map(|(task, _)| *task).collect()));
        }
        self.take_hints(hints);
    }
}

/// The payload of `task.revoked`.
#[must_use]
pub fn revoked(task: TaskId, attempt: u32, reason: Reason) -> Json {
    Json::of(&json!({ "task_id": task, "attempt": attempt, "reason": reason }))
}

/// Hands a task to its named provider.
fn give(tasks: &Arc<Tasks>, task: &Task) {
    let publish = |tasks: &Tasks, task: &Task| {
        tasks.context.pubsub.publish(
            &agent_topic(task.provider),
            event::TASK_CREATED,
            task_payload(task, Side::Provider),
        );
    };
    if !task.input_omitted {
        return publish(tasks, task);
    }
    let (tasks, task) = (tasks.clone(), task.clone());
    tokio::spawn(async move {
        // Without the store it is still announced, and the provider can fetch the input.
        publish(&tasks, tasks.with_input(&task).await.as_deref().unwrap_or(&task));
    });
}

impl Queues {
    /// Subscribes to other nodes' hints and loads the groups.
    pub async fn join_nodes(self: &Arc<Self>) {
        if let (Ok(tasks), false) = (self.tasks(), self.context.cluster.is_alone()) {
            let _once = self.hints.set(tasks.context.pubsub.listen(TOPIC, 0, self.clone()).await);
        }
        if let Err(error) = self.read_groups().await {
            tracing::warn!(%error, "cannot read which groups have queues");
        }
    }

    fn take_hints(&self, hints: Hints) {
        let Ok(tasks) = self.tasks() else { return };
        for (lane, turn) in hints.queued {
            self.send(Command::Hint(lane, turn));
            if turn > START.0 {
                self.offers.hint(lane);
            }
        }
        hints.changed.into_iter().for_each(|(task, provider)| tasks.streams.changed(task, provider));
        if !hints.agents.is_empty() {
            self.changed.lock().0.extend(hints.agents);
        }
        hints.groups.into_iter().for_each(|group| self.groups.note(group));
    }

    pub(super) fn spread(&self, hints: Hints) {
        if let (Ok(tasks), false) = (self.tasks(), self.context.cluster.is_alone()) {
            tasks.context.pubsub.publish_elsewhere(TOPIC, HINTS, &Json::of(&hints));
        }
        self.take_hints(hints);
    }

    /// Announces a change to an agent's record or teams, which affects the work it may claim or keep.
    pub fn agent_changed(&self, agent: AgentId) {
        self.spread(Hints { agents: vec![agent], ..Hints::default() });
    }

    /// Announces new work at position `turn` of a lane.
    pub(crate) fn queued(&self, lane: Lane, turn: i64) {
        self.spread(Hints { queued: vec![(lane, turn)], ..Hints::default() });
    }

    /// Announces a new task. `turn` is its lane position if it can be claimed now.
    pub(crate) fn created(&self, task: &Task, turn: Option<i64>) {
        let Some(standing) = &task.queue else { return };
        turn.into_iter().for_each(|turn| self.queued(standing.terms.circle.lane(&task.capability), turn));
        self.mind_due(standing.terms.rules.deadline_at);
        self.mind_due(Some(standing.available_at).filter(|_| turn.is_none()));
        self.count("queued");
    }

    fn mind_due(&self, at: Option<Timestamp>) {
        if at.is_some_and(|at| at.ms_since(self.context.environment.now()) < LOOK_MS) {
            self.due_soon.notify_one();
        }
    }

    fn count(&self, what: &'static str) {
        self.context.metrics.work_events.get_or_create(&[("event", what)]).inc();
    }

    /// Announces that these tasks may have changed, as after a transaction with an unknown outcome.
    pub(crate) fn tell_doubt(&self, tasks: Vec<TaskId>) {
        self.spread(Hints {
            changed: tasks.into_iter().map(|task| (task, None)).collect(),
            ..Hints::default()
        });
    }

    /// Publishes what must precede the round's replies. Returns the jobs that were only claimed or ended, whose
    /// notifications can wait.
    pub(super) fn tell_played(&self, played: &RoundResult) -> Vec<Arc<Job>> {
        let changed = played.jobs.values().filter(|job| job.is_changed || job.has_moved);
        let changed: Vec<_> = changed.map(|job| (job.id, job.task().map(|task| task.provider))).collect();
        if !changed.is_empty() || !played.queued.is_empty() {
            self.spread(Hints {
                queued: played.queued.clone().into_iter().collect(),
                changed,
                ..Hints::default()
            });
        }
        let can_wait =
            |effect: &Effect| matches!(effect, Effect::Claimed(_) | Effect::Ended(..) | Effect::Settle);
        let (later, now): (Vec<_>, _) =
            played.jobs.values().cloned().partition(|job| job.effects.iter().all(can_wait));
        self.tell_jobs(&now);
        later
    }

    pub(super) fn tell_jobs(&self, jobs: &[Arc<Job>]) {
        let Ok(tasks) = self.tasks() else { return };
        for job in jobs {
            self.mind_due(job.work.due_at());
            for effect in &job.effects {
                match effect {
                    Effect::Claimed(_) => self.count("claimed"),
                    Effect::Requeued(..) => self.count("requeued"),
                    Effect::Ended(ending, _) => self.count(ending.status.as_str()),
                    Effect::DeadLetter => self.count("dead_letter"),
                    _ => {}
                }
                job.task().into_iter().for_each(|task| self.tell_effect(&tasks, job, task, effect));
            }
        }
    }

    fn tell_effect(&self, tasks: &Arc<Tasks>, job: &Job, task: &Task, effect: &Effect) {
        #[derive(Serialize)]
        struct Requeued<'a> {
            task: TaskView<'a>,
            reason: Reason,
            retry_at: Timestamp,
            message: Option<&'a str>,
        }
        let (pubsub, rules) = (&tasks.context.pubsub, job.work.rules);
        let tell_client = |event, payload: Json| {
            task.client_owner
                .into_iter()
                .for_each(|owner| pubsub.publish(&hirer_topic(owner), event, payload.clone()));
            pubsub.publish(&agent_topic(task.client), event, payload);
        };
        // Notifies a named provider's processes that are not in its pool.
        let give_again = || {
            if rules.is_named && task.status == TaskStatus::Pending {
                give(tasks, task);
            }
        };
        match effect {
            Effect::Due => give_again(),
            Effect::Claimed(_) if rules.shows_claims() => {
                if !rules.is_named {
                    tasks.analytics.record(Event::TaskReassigned(task));
                }
                tell_client(event::TASK_CLAIMED, task_payload(task, Side::Client));
            }
            Effect::Revoked(agent, attempt, reason) => {
                pubsub.publish(
                    &agent_topic(*agent),
                    event::TASK_REVOKED,
                    revoked(task.id, *attempt, *reason),
                );
            }
            Effect::Requeued(_, reason, retry_at, message) if rules.shows_claims() => {
                let told = Requeued {
                    task: task.client_view(),
                    reason: *reason,
                    retry_at: *retry_at,
                    message: message.as_deref(),
                };
                tell_client(event::TASK_REQUEUED, Json::of(&told));
                channel::reassigned(pubsub, task);
                if *retry_at <= task.updated_at {
                    give_again();
                }
            }
            Effect::Reported(report) => {
                if report.input_needed == Some(true) {
                    tell_client(event::TASK_INPUT_NEEDED, task_payload(task, Side::Client));
                }
                if report.percent.is_some() || report.message.is_some() {
                    channel::tell_client(pubsub, task.id, event::PROGRESS, Json::of(&task.progress));
                }
            }
            Effect::OutputRestarted => {
                channel::tell_client(
                    pubsub,
                    task.id,
                    event::OUTPUT_RESTART,
                    channel::restart(job.work.attempt),
                );
            }
            Effect::Ended(_, by) if task.hiring.is_some() => {
                let (tasks, task, by) = (tasks.clone(), task.clone(), *by);
                tokio::spawn(async move { tasks.tell_ended(&task, by).await });
            }
            Effect::Ended(_, by) => {
                tasks.tell_end(task, None, *by);
                self.changed.lock().1.insert(task.provider);
            }
            Effect::Settle if !job.effects.iter().any(|effect| matches!(effect, Effect::Ended(..))) => {
                tasks.count_earned(task)
            }
            _ => {}
        }
    }
}
