//! The transaction of a batch: reads what the [`Assigner`] asks for, and writes what it has decided.

use std::sync::Arc;

use futures_util::future::{try_join, try_join4};
use muster_protocol::queues::assigner::Assigner;
use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_protocol::queues::planner::Scan;
use muster_protocol::queues::relations::Missing;
use muster_protocol::rules::admission::RuleChanges;
use muster_protocol::rules::rulebook::Rulebook;
use muster_protocol::tasks::lifecycle::event::Effect;
use muster_protocol::tasks::lifecycle::job::Job;

use super::{keys, workers};
use crate::logs::journals;
use crate::sql::{Failure, Sql};
use crate::tables::tasks::jobs::{self, QueueChanges, locks, positions};
use crate::tables::tasks::{events, steps, waits};
use crate::tables::{conversations, rules};

/// Fails with `Conflict` if the rules are no longer the stored ones.
pub async fn apply(sql: &Sql<'_>, batch: &Batch, rules: &Rulebook) -> Result<BatchResult, Failure> {
    let (mut jobs, mut rule_changes, mut result) = Box::pin(decide(sql, batch, rules)).await?;
    locks::read_inputs(sql, &mut jobs).await?;
    // All at once: each fence that is found missing costs an attempt.
    let with_parts =
        jobs.iter().filter(|job| job.work.waits.parts > 0 && job.has_just_ended() && job.last_seq.is_none());
    let with_parts = with_parts.map(|job| job.id).collect();
    Box::pin(journals::detach(sql, with_parts)).await?;
    Box::pin(steps::batch::write(sql, batch, &mut jobs)).await?;
    Box::pin(events::batch::write(sql, &result.deliveries, batch.now)).await?;
    for job in &mut jobs {
        waits::save(sql, job, batch.now).await?;
    }
    conversations::batch::write(sql, &result.conversations).await?;
    read_earlier_output(sql, &mut jobs).await?;
    let queue = QueueChanges {
        positions: positions::take(sql, &jobs, &batch.floors, batch.now).await?,
        heartbeat: batch.heartbeat.as_ref(),
        rules_version: Some(rules.version),
    };
    jobs::save(sql, &mut jobs, &queue, batch.now).await?;
    Box::pin(rules::batch::write(sql, &mut rule_changes)).await?;
    result.allowance_due_at = rule_changes.due_at();
    let new_messages = batch.new_jobs.iter().filter_map(|job| Some((job.lane, job.position()?)));
    let unlimited = jobs.iter().filter(|job| !job.is_limited());
    let newly_queued = unlimited.filter_map(|job| Some((job.lane, *queue.positions.get(&job.id)?)));
    for (lane, position) in new_messages.chain(newly_queued) {
        let lowest = result.queued.entry(lane).or_insert(position);
        *lowest = position.min(*lowest);
    }
    result.jobs = jobs.into_iter().map(|job| (job.id, Arc::new(job))).collect();
    Ok(result)
}

async fn decide(
    sql: &Sql<'_>,
    batch: &Batch,
    rules: &Rulebook,
) -> Result<(Vec<Job>, RuleChanges, BatchResult), Failure> {
    let claimants = batch.claimants();
    let uncounted = claimants.iter().copied().filter(|agent| !batch.claims.contains_key(agent)).collect();
    let (mut jobs, candidates, claims, taken_keys) = try_join4(
        locks::of_events(sql, batch),
        workers::candidates(sql, &claimants, batch.now),
        workers::count_claims(sql, uncounted),
        keys::taken(sql, batch),
    )
    .await?;
    Box::pin(steps::batch::read(sql, batch, &mut jobs)).await?;
    let inboxes = Box::pin(events::batch::read(sql, batch, &jobs)).await?;
    let mut assigner = Assigner::new(batch, rules, candidates, claims);
    assigner.skip_repeated(taken_keys);
    assigner.inboxes = inboxes;
    apply_events(sql, batch, &mut assigner, jobs).await?;
    assigner.want_allowances_after_events();
    if batch.has_due_allowances {
        assigner.admission.want_due(rules::batch::due(sql, batch.now).await?);
    }
    load_allowances(sql, &mut assigner).await?;
    assigner.count_new_room();
    for scan in &batch.scans {
        run_scan(sql, &mut assigner, scan).await?;
    }
    if assigner.admission.has_allowances() {
        Box::pin(rules::batch::serve_wait_lanes(sql, &mut assigner)).await?;
    }
    assigner.assign_new();
    for agent in assigner.agents_with_stale_leases() {
        assigner.add_jobs(locks::leased(sql, agent).await?);
    }
    Ok(assigner.finish())
}

async fn load_allowances(sql: &Sql<'_>, assigner: &mut Assigner<'_>) -> Result<(), Failure> {
    Box::pin(rules::batch::load(sql, assigner)).await
}

async fn apply_events(
    sql: &Sql<'_>,
    batch: &Batch,
    assigner: &mut Assigner<'_>,
    mut jobs: Vec<Job>,
) -> Result<(), Failure> {
    conversations::batch::read(sql, batch, &jobs, &mut assigner.relations).await?;
    assigner.want_allowances_for_events(&jobs);
    if !assigner.admission.missing().is_empty() {
        // Whoever has one of them may be waiting for the rules' lock, so they must be locked before that.
        Box::pin(locks::relatives(sql, jobs.iter().flat_map(Job::relatives).collect())).await?;
    }
    load_allowances(sql, assigner).await?;
    while let Some(missing) = assigner.apply_events(std::mem::take(&mut jobs)) {
        match missing {
            Missing::Jobs(ids) => jobs = locks::relatives(sql, ids).await?,
            Missing::SteeredTurn(id) => {
                assigner.relations.steered_turn =
                    Some(Box::pin(conversations::batch::steered_turn(sql, id)).await?);
            }
        }
    }
    Ok(())
}

async fn run_scan<'a>(sql: &Sql<'_>, assigner: &mut Assigner<'a>, scan: &'a Scan) -> Result<(), Failure> {
    let Some(mut cursor) = assigner.begin_scan(scan) else { return Ok(()) };
    let rows = locks::front(sql, scan, cursor.limit).await?;
    let unlocked =
        rows.iter().filter_map(|(_, job)| assigner.relations.missing_conversation(job.as_ref()?)).collect();
    conversations::batch::try_lock(sql, unlocked, &mut assigner.relations).await?;
    for agent in assigner.unknown_loads(&cursor, &rows) {
        assigner.set_leased_load(agent, workers::leased_load(sql, agent).await?);
    }
    assigner.want_allowances_for_rows(&rows);
    load_allowances(sql, assigner).await?;
    assigner.assign_queued(&mut cursor, rows);
    if assigner.wants_direct(&cursor) {
        let jobs = locks::claimable_direct(sql, scan.lane, cursor.limit).await?;
        jobs.iter().for_each(|job| assigner.admission.want(job));
        load_allowances(sql, assigner).await?;
        assigner.assign_direct(&mut cursor, jobs);
    }
    assigner.end_scan(cursor);
    Ok(())
}

/// Reads where earlier attempts left the tasks that were just claimed again. The states that they have kept do not count.
async fn read_earlier_output(sql: &Sql<'_>, jobs: &mut [Job]) -> Result<(), Failure> {
    for job in jobs {
        if job.work.attempt > 1
            && job.task().is_some()
            && matches!(job.effects.last(), Some(Effect::Claimed(_)))
        {
            let last_seq = waits::last_seq(sql, job.id, job.work.waits.parts);
            let (last_seq, checkpoint) = try_join(last_seq, waits::checkpoint(sql, job.id)).await?;
            job.last_seq = Some(last_seq);
            job.checkpoint = checkpoint;
            if job.turn_of().is_some() {
                conversations::states::delete(sql, job.id).await?;
            }
        }
    }
    Ok(())
}
