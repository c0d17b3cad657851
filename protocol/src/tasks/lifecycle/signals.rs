//! Derives signals from a task's changes. A signal is an internal notification to a related task,
//! for example to a parent whose child has ended. It is applied in the same transaction as the
//! change.
//!
//! An *effect* is one change that the job's state machine has made. The root of a tree of tasks
//! keeps a copy of each question that a descendant asks the client.

use super::event::{JobEffect, Signal};
use super::job::Job;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::position::owner_of;
use crate::tasks::record::links::TaskLinks;
use crate::tasks::record::prerequisite::Prerequisite;
use crate::tasks::record::questions::{
    AnsweredBy, Respondent, TaskAnswer, TaskQuestion, forwarded_id, original_id,
};
use crate::tasks::record::{Task, TaskOutcome, TaskStatus};

/// Returns the signals that one of a job's effects causes, each with the id of its receiver.
#[must_use]
pub fn caused_by(job: &Job, effect: &JobEffect) -> Vec<(TaskId, Signal)> {
    let Some(links) = job.record().map(|record| &record.links) else {
        return Vec::new();
    };

    match effect {
        JobEffect::Asked(questions, expires_at) => ask_signals(job, links, questions, *expires_at),
        JobEffect::Answered {
            answer,
            by,
            descendant,
            ..
        } => match descendant {
            // The client answered the root task's copy of a descendant's question. Send the answer
            // to the descendant.
            Some(asking_task) if *asking_task != job.id => {
                let answer = with_question_id(answer, original_id(&answer.question).to_owned());
                vec![(*asking_task, Signal::Answer(answer, *by))]
            }
            // The task's own question was answered, so close the root task's copy of the question.
            // This arm also handles a question about a budget, for which `descendant` is the task's
            // own id.
            _ => {
                let answer = with_question_id(answer, forwarded_id(job.id, &answer.question));
                question_signals(job, links, Signal::Answer(answer, *by))
            }
        },
        JobEffect::QuestionsWithdrawn => {
            question_signals(job, links, Signal::WithdrawQuestions(job.id))
        }
        JobEffect::QuestionExpired(question_id) => {
            let answer = TaskAnswer {
                question: forwarded_id(job.id, question_id),
                error: Some(Json::from_value("the question has expired")),
                ..TaskAnswer::default()
            };
            question_signals(
                job,
                links,
                Signal::Answer(Box::new(answer), AnsweredBy::Default),
            )
        }
        JobEffect::NeedsTime(ms) => send_to_all(&links.ancestors, &Signal::NeedsTime(*ms)),
        JobEffect::Sleeps(ms) => send_to_all(&links.ancestors, &Signal::DescendantSleeps(*ms)),
        JobEffect::Resumed(task_ids) => send_to_all(task_ids, &Signal::BudgetRaised),
        // A handler can stop waiting for a child task that it has called, for example because
        // something else finished first. The worker then marks the call as withdrawn. Cancel the
        // children of all withdrawn calls.
        JobEffect::Steps(_, writes) => {
            let error = TaskOutcome::cancelled(Some(TaskOutcome::NO_LONGER_NEEDED)).document;
            writes
                .withdrawn()
                .filter_map(|record| record.child)
                .filter(|child| job.state.open_children.contains(child))
                .map(|child| (child, Signal::Cancel(error.clone())))
                .collect()
        }
        JobEffect::Ended(outcome, _) => end_signals(job, links, outcome),
        JobEffect::Refunded(_) => refund_signals(job, links),
        _ => Vec::new(),
    }
}

fn send_to_all(receivers: &[TaskId], signal: &Signal) -> Vec<(TaskId, Signal)> {
    receivers
        .iter()
        .map(|receiver| (*receiver, signal.clone()))
        .collect()
}

fn with_question_id(answer: &TaskAnswer, question_id: String) -> Box<TaskAnswer> {
    Box::new(TaskAnswer {
        question: question_id,
        ..answer.clone()
    })
}

/// Returns the signals for a task's new questions. A question for the owner concerns only the
/// ancestors of the same owner, so a buyer's root task gets no copy of it.
fn ask_signals(
    job: &Job,
    links: &TaskLinks,
    questions: &[TaskQuestion],
    expires_at: Timestamp,
) -> Vec<(TaskId, Signal)> {
    let mut copies = Vec::new();
    for question in questions {
        if links.foreign_ancestor_count == 0 || question.is_answerable_by(Respondent::Client) {
            copies.push(question.forwarded(job.id));
        }
    }

    let has_private_question = copies.len() < questions.len();
    let mut signals = question_signals(job, links, Signal::Ask(copies, expires_at));

    // The buyer's deadline is not paused, but a default deadline makes room for the question.
    if has_private_question && let Some(task) = job.task() {
        let needs_time = Signal::NeedsTime(expires_at.ms_since(task.updated_at));
        for ancestor in links.ancestors.iter().take(links.foreign_ancestor_count) {
            signals.push((*ancestor, needs_time.clone()));
        }
    }
    signals
}

/// Returns the signals that tell a task's ancestors that the task's questions have changed. The
/// root task receives `signal_for_root`. The other ancestors only learn whether the task has any
/// open question that their side can answer. They need to know this because an ancestor's deadline
/// is paused meanwhile.
fn question_signals(
    job: &Job,
    links: &TaskLinks,
    signal_for_root: Signal,
) -> Vec<(TaskId, Signal)> {
    let Some(root) = links.root() else {
        return Vec::new();
    };

    // A question turn gets new questions separately, because it may have to be created.
    let mut signals = Vec::new();
    if let Some(turn) = job.state.waits.question_turn
        && !matches!(signal_for_root, Signal::Ask(..))
    {
        signals.push((turn, signal_for_root.clone()));
    }

    signals.push((root, signal_for_root));
    for (index, ancestor) in links.ancestors.iter().enumerate().skip(1) {
        let respondent = if index < links.foreign_ancestor_count {
            Respondent::Client
        } else {
            Respondent::Owner
        };
        let is_asking = job.state.waits.has_own_question_for(respondent);
        signals.push((*ancestor, Signal::DescendantAsks(job.id, is_asking)));
    }
    signals
}

/// Returns the signals for the end of a task.
fn end_signals(job: &Job, links: &TaskLinks, outcome: &TaskOutcome) -> Vec<(TaskId, Signal)> {
    let has_completed = outcome.status == TaskStatus::Completed;
    let mut signals = Vec::new();

    // The children of a completed task keep running.
    if !has_completed {
        let signal = job.signal_for_descendant(TaskOutcome::PARENT_ENDED);
        signals.extend(send_to_all(&job.state.open_children, &signal));
    }

    if let Some(cleanup) = job.task().and_then(Task::cleanup)
        && let Some(next_cleanup) = cleanup.next
    {
        let signal = if outcome.status == TaskStatus::Cancelled {
            Signal::AwaitPrerequisite(Box::new(Prerequisite::CleanupsAhead(cleanup.task_id)))
        } else {
            Signal::PredecessorsEnded
        };
        signals.push((next_cleanup, signal));
    }
    if let Some(parent) = links.parent() {
        signals.push((parent, Signal::ChildEnded(job.id, has_completed)));
    }

    if job.task().is_some_and(Task::is_refunded) {
        signals.extend(refund_signals(job, links));
    }

    signals
}

/// Returns the signals for a refund, which may free up part of an ancestor's budget.
fn refund_signals(job: &Job, links: &TaskLinks) -> Vec<(TaskId, Signal)> {
    let Some(task) = job.task() else {
        return Vec::new();
    };
    send_to_all(&links.ancestors, &Signal::Refunded(owner_of(task)))
}
