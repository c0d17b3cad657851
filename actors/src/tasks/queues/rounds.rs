//! The queue actor: plans a round from all pending commands, runs it in the store and replies.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::GroupMessage;
use muster_protocol::tasks::queues::job::Job;
use muster_protocol::tasks::queues::turn;
use ractor::ActorRef;
use tokio::task::JoinSet;

use super::calls::RENEWED_MS;
use super::worker_table::WorkerTable;
use super::{Answered, Command, Heard, Queues, Reply, new_id};
use crate::ports::store::{Round, RoundResult};
use crate::runtime::inbox::Wake;
use crate::runtime::supervisor::ChildSpec;
use crate::runtime::worker;
use crate::runtime::worker::Worker;

/// Events per transaction; also the limit for group messages.
pub(super) const EVENTS_MAX: usize = 500;
/// Interval of the heartbeat that a node with claims writes to the store.
const BEAT_MS: i64 = 2_000;
/// A node without a heartbeat for this long counts as dead.
pub(super) const DEAD_MS: i64 = 10_000;
const AFTER_FAILURE: Duration = Duration::from_millis(250);

type Messages = VecDeque<(Vec<GroupMessage>, Reply<()>)>;

#[derive(Default)]
struct Replies {
    events: Vec<Reply<Answered>>,
    messages: Vec<Reply<()>>,
}

impl Queues {
    /// The child spec of the queue actor.
    #[must_use]
    pub fn child(self: &Arc<Self>) -> ChildSpec {
        worker::child(self)
    }

    pub(super) fn grace_until(&self) -> Timestamp {
        self.context.environment.now().plus_ms(i64::from(self.settings.grace_ms))
    }

    fn handle_command(&self, desk: &mut WorkerTable, command: Command, messages: &mut Messages) {
        match command {
            Command::Happen(task, event, reply) => desk.events.push_back((task, event, reply)),
            Command::Queue(more, reply) => messages.push_back((more, reply)),
            Command::Enter(taker, seat) => desk.enter(taker, seat),
            Command::Ready(taker, demand) => desk.ready(taker, *demand),
            Command::Refresh(candidates) => desk.refresh(&candidates),
            Command::StopWaiting(taker) => _ = desk.impatient.insert(taker),
            Command::Leave(taker) => desk.leave(taker, self.grace_until()),
            Command::Refused(taker, why) => desk.note_refusal(taker, &why),
            Command::Hint(lane, turn) => desk.board.hint(lane, turn),
            Command::Polled(lanes) => {
                let now_ms = self.context.environment.monotonic_ms();
                lanes.into_iter().for_each(|(lane, turn)| desk.board.polled(lane, turn, now_ms));
            }
            Command::Changed(tasks) => {
                for task in tasks {
                    desk.renewed.remove(&task);
                    desk.vouch(task);
                }
            }
            Command::Missed => {
                desk.vouch_for_all();
                self.changed.lock().0.extend(desk.agents());
            }
            Command::Second => {
                let now = self.context.environment.now();
                desk.vouch_for_silent(now, self.serving().since);
                desk.renewed.retain(|_, (_, at)| now.ms_since(*at) < RENEWED_MS);
            }
        }
    }

    fn plan(&self, messages: &mut Messages) -> Option<(Round, Replies)> {
        let desk = &mut *self.desk.lock();
        let has_failed = std::mem::take(&mut desk.is_in_doubt);
        if has_failed {
            desk.begin_anew(new_id(&self.context.environment));
        }
        self.inbox.take().into_iter().for_each(|command| self.handle_command(desk, command, messages));
        let now = self.context.environment.now();
        let done =
            desk.impatient.iter().copied().filter(|taker| has_failed || desk.board.has_nothing_for(*taker));
        done.collect::<Vec<_>>().into_iter().for_each(|taker| desk.leave(taker, now));
        let unseen_ms = desk.beat_at.map(|at| now.ms_since(at).abs());
        if unseen_ms.is_some_and(|ms| ms > DEAD_MS - BEAT_MS) {
            // This node was paused, and others may have declared it dead.
            desk.vouch_for_all();
        }
        let ([chance], claims_max) = (self.context.environment.random(), self.settings.claims_per_agent_max);
        let (mut round, mut replies) = (
            Round { now, serving: self.serving(), chance, claims_max, ..Round::default() },
            Replies::default(),
        );
        round.require_base_price = self.tasks().map_or(true, |tasks| tasks.settings.require_base_price);
        while round.events.len() < EVENTS_MAX
            && let Some((task, event, reply)) = desk.events.pop_front()
        {
            desk.add(&mut round, task, event);
            replies.events.push(reply);
        }
        while round.messages.len() < EVENTS_MAX
            && let Some((more, reply)) = messages.pop_front()
        {
            round.messages.extend(more);
            replies.messages.push(reply);
        }
        desk.add_scans(&mut round);
        let has_work = !(round.events.is_empty() && round.scans.is_empty() && round.messages.is_empty());
        if (has_work || !desk.held.is_empty()) && unseen_ms.is_none_or(|ms| ms >= BEAT_MS) {
            round.beat = Some((desk.holder, self.context.cluster.me().name.clone()));
            desk.beat_at = Some(now);
        }
        desk.is_in_doubt = has_work || round.beat.is_some();
        desk.is_in_doubt.then_some((round, replies))
    }

    /// Applies a committed round and replies. Returns the jobs whose notifications are still to be published.
    fn conclude(&self, round: &Round, replies: Replies, mut played: RoundResult) -> Vec<Arc<Job>> {
        let (mut heard, grace_until) = (Vec::new(), self.grace_until());
        {
            let mut desk = self.desk.lock();
            for (task, _) in &round.events {
                match played.jobs.get(task) {
                    Some(job) => heard.extend(desk.reconcile(job, grace_until)),
                    None => _ = desk.forget(*task),
                }
            }
            for (taker, job) in
                played.claimed.iter().filter_map(|(taker, task)| Some((*taker, played.jobs.get(task)?)))
            {
                heard.extend(desk.reconcile(job, grace_until));
                heard.push((taker, Heard::Assigned(job.clone())));
            }
        }
        for message in &round.messages {
            played.queued.entry(message.lane).or_insert_with(|| turn::first(message.now));
        }
        // Streams know of a claim before its worker does, and a worker has its answers before its next task.
        let untold = self.tell_played(&played);
        for (((task, _), reply), answer) in round.events.iter().zip(replies.events).zip(played.answers) {
            reply.give(answer.and_then(|attempt| {
                Ok((played.jobs.get(task).ok_or(ErrorCode::NotFound)?.clone(), attempt))
            }));
        }
        replies.messages.into_iter().for_each(|reply| reply.give(Ok(())));
        let mut desk = self.desk.lock();
        heard.into_iter().for_each(|(taker, heard)| desk.tell(taker, heard));
        for (id, _) in &played.claimed {
            if round.takers.get(id).is_some_and(|taker| taker.worker.socket.is_none()) {
                desk.leave(*id, grace_until);
            }
        }
        for (scan, found) in round.scans.iter().zip(played.scanned) {
            found.into_iter().for_each(|found| desk.board.scanned(scan, found));
        }
        desk.is_in_doubt = false;
        untold
    }
}

impl Worker for Queues {
    const NAME: &'static str = "queues";

    fn attach(&self, actor: ActorRef<Wake>) {
        self.inbox.attach(actor);
    }

    async fn drain_inbox(&self) {
        let (mut messages, mut telling) = (Messages::new(), JoinSet::new());
        while let Some((round, replies)) = self.plan(&mut messages) {
            let round = Arc::new(round);
            self.context.metrics.work_rounds.inc();
            let played = self.context.store.play(round.clone()).await;
            self.note_store(played.is_ok());
            match played {
                Ok(played) => {
                    // A round's notifications overlap the next transaction, but finish before that one's begin.
                    telling.join_next().await;
                    let (untold, tasks) = (self.conclude(&round, replies, played), self.tasks());
                    telling
                        .spawn(async move { tasks.iter().for_each(|tasks| tasks.queues.tell_jobs(&untold)) });
                }
                Err(error) => {
                    tracing::warn!(%error, "the queues cannot be written");
                    let refusal = Refusal::new(ErrorCode::StoreUnavailable);
                    replies.events.into_iter().for_each(|reply| reply.give(Err(refusal.clone())));
                    replies.messages.into_iter().for_each(|reply| reply.give(Err(refusal.clone())));
                    tokio::time::sleep(AFTER_FAILURE).await;
                    self.tell_doubt(round.events.iter().map(|(task, _)| *task).collect());
                }
            }
        }
        telling.join_next().await;
    }
}
