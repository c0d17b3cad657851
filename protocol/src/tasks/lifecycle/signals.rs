//! What the effects of one task mean for its ancestors and children.

use super::event::{Effect, Signal};
use super::job::Job;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::tasks::position::owner_of;
use crate::tasks::record::questions::{Answer, AnsweredBy, forwarded_id, original_id};
use crate::tasks::record::{Ending, Task, TaskStatus};

/// The signals that one of a job's effects sends, each with its receiver.
#[must_use]
pub fn of_effect(job: &Job, effect: &Effect) -> Vec<(TaskId, Signal)> {
    let Some(links) = job.record().map(|record| &record.links) else {
        return Vec::new();
    };

    // The root gets the questions themselves; the others only stop their deadlines.
    let to_ancestors = |for_root: Signal| {
        let between = links.ancestors.iter().skip(1);
        let between = between.map(|task| {
            (
                *task,
                Signal::DescendantAsks(job.id, job.work.waits.is_asking()),
            )
        });
        links
            .root()
            .map(|root| (root, for_root))
            .into_iter()
            .chain(between)
            .collect()
    };

    let renamed = |answer: &Answer, question| {
        Box::new(Answer {
            question,
            ..answer.clone()
        })
    };

    match effect {
        Effect::Asked(questions, expires_at) => to_ancestors(Signal::Ask(
            questions
                .iter()
                .map(|question| question.forwarded(job.id))
                .collect(),
            *expires_at,
        )),
        // A task shows the question of a budget as if it were its own descendant.
        Effect::Answered {
            answer,
            by,
            descendant,
            ..
        } if descendant.is_none_or(|task| task == job.id) => to_ancestors(Signal::Answer(
            renamed(answer, forwarded_id(job.id, &answer.question)),
            *by,
        )),
        Effect::Answered {
            answer,
            by,
            descendant: Some(task),
            ..
        } => {
            vec![(
                *task,
                Signal::Answer(
                    renamed(answer, original_id(&answer.question).to_owned()),
                    *by,
                ),
            )]
        }
        Effect::NeedsTime(ms) => links
            .ancestors
            .iter()
            .map(|task| (*task, Signal::NeedsTime(*ms)))
            .collect(),
        Effect::Sleeps(ms) => links
            .ancestors
            .iter()
            .map(|task| (*task, Signal::DescendantSleeps(*ms)))
            .collect(),
        Effect::Resumed(tasks) => tasks.iter().map(|task| (*task, Signal::Resume)).collect(),
        Effect::QuestionsWithdrawn => to_ancestors(Signal::Withdraw(job.id)),
        Effect::QuestionExpired(question) => {
            let error = Some(Json::of("the question has expired"));
            let answer = Answer {
                question: forwarded_id(job.id, question),
                error,
                ..Answer::default()
            };
            to_ancestors(Signal::Answer(Box::new(answer), AnsweredBy::Default))
        }
        Effect::Steps(_, writes) => {
            let children = writes.withdrawn().filter_map(|record| record.child);
            let error =
                Ending::cancelled(Some("the parent task no longer needs this task")).document;
            let open = children.filter(|child| job.work.children.contains(child));
            open.map(|child| (child, Signal::Cancel(error.clone())))
                .collect()
        }
        Effect::Ended(ending, _) => {
            let signal = if job.task().is_some_and(Task::was_stopped_by_failure) {
                Signal::Orphan
            } else {
                Signal::Cancel
            };
            let cancel = |child: &TaskId| {
                (
                    *child,
                    signal(Ending::cancelled(Some("its parent has ended")).document),
                )
            };

            let has_completed = ending.status == TaskStatus::Completed;
            let orphans = job.work.children.iter().filter(|_| !has_completed);
            let refunded_to = job.task().filter(|task| task.is_refunded()).map(owner_of);
            orphans
                .map(cancel)
                .chain(job.next_cleanup().map(|next| (next, Signal::Begin)))
                .chain(
                    links
                        .parent()
                        .map(|parent| (parent, Signal::ChildEnded(job.id, has_completed))),
                )
                .chain(
                    links
                        .ancestors
                        .iter()
                        .filter_map(|task| Some((*task, Signal::Refunded(refunded_to?)))),
                )
                .collect()
        }
        _ => Vec::new(),
    }
}
