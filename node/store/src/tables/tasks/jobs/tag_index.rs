//! Writes the table `task_tags`, which indexes tasks by their own tags, and by tags that the server
//! derives.

use muster_protocol::messages::handling::{returned_message, returned_tag_id};
use muster_protocol::tasks::lifecycle::event::JobEffect;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::state::JobPhase;
use muster_protocol::tasks::record::tags::{
    AGREEMENT, ASKED_PROVIDER, FAILED_CLEANUP, PARKED_FOR, error_tag_ids, side_tag_value, tag_id,
};
use muster_protocol::tasks::record::{Task, TaskStatus};

use crate::sql::{CombinedWrites, values};

type TagId = [u8; 16];

fn tags_at_creation(task: &Task) -> impl Iterator<Item = TagId> {
    let chain = task.queue.post_chain.as_ref();
    let agreement = task.queue.agreement;
    task.tags
        .iter()
        .map(|(name, value)| tag_id(name, value))
        .chain(chain.map(|chain| chain.tag_id()))
        .chain(agreement.map(|id| tag_id(AGREEMENT, &id.to_string())))
}

fn tags_at_end(task: &Task) -> impl Iterator<Item = TagId> {
    let is_failed_cleanup = task.cleanup().is_some() && task.status == TaskStatus::Failed;
    task.error
        .iter()
        .flat_map(error_tag_ids)
        .chain(returned_message(task).map(returned_tag_id))
        .chain(is_failed_cleanup.then(|| tag_id(FAILED_CLEANUP, "")))
}

fn tags_of(job: &Job) -> Vec<TagId> {
    let mut tags = Vec::new();
    let Some(task) = job.task() else {
        return tags;
    };

    if job.as_created.is_some() {
        tags.extend(tags_at_creation(task));
    }
    if job.has_just_ended() {
        tags.extend(tags_at_end(task));
    }
    if job.effects.contains(&JobEffect::AskedProvider)
        && let Some(side) = job.state.waits.asked_provider
    {
        tags.push(tag_id(ASKED_PROVIDER, &side_tag_value(&side.viewer())));
    }

    let is_waiting = job.state.phase != JobPhase::Claimed && !task.status.is_final();
    let record = &task.queue;
    if !record.recent_workers.is_empty() && is_waiting && job.is_entry_stale() {
        let allowed = record.options.agents.iter().flatten();
        let agents = record.recent_workers.iter().chain(allowed);
        tags.extend(agents.map(|agent| tag_id(PARKED_FOR, &agent.to_string())));
    }
    tags
}

pub fn write<'a>(jobs: &'a [Job], writes: &mut CombinedWrites<'a>) {
    let rows = jobs.iter().flat_map(|job| {
        let tags = tags_of(job).into_iter();
        tags.map(|tag| Vec::from(values![tag, job.id]))
    });
    writes.add(
        "INSERT INTO task_tags (tag, task) VALUES (?1, ?2) ON CONFLICT DO NOTHING",
        rows,
    );
}
