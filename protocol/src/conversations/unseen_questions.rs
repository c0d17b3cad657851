//! Warns a background child whose question the chat cannot show.
//!
//! A chat shows a descendant's question as a part of the *turn*, which is the task that answers one
//! message. The descendant keeps running after the turn has completed, but the turn takes no more
//! parts. Unless the page follows the descendant itself, the end user never sees the question.

use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{JobEvent, Signal};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::questions::{Respondent, TaskQuestion};
use crate::tasks::record::warnings::TaskWarning;

/// Returns the descendants of a turn that ask the end user, including one that asks with `event`.
/// Call this before applying the event, because a turn forgets its questions when it ends.
pub fn asking_descendants(turn: &Job, event: &JobEvent) -> Vec<TaskId> {
    if turn.conversation_if_turn().is_none() {
        return Vec::new();
    }

    let new_questions: &[TaskQuestion] = match event {
        JobEvent::Signal(Signal::Ask(copies, _)) => copies,
        _ => &[],
    };
    turn.state
        .waits
        .questions()
        .chain(new_questions)
        .filter(|question| question.is_answerable_by(Respondent::Client))
        .filter_map(|question| question.task_id)
        .filter(|asker| *asker != turn.id)
        .collect()
}

/// Returns the signal for a descendant that asks although its turn has completed.
pub fn warning_signal(now: Timestamp) -> Signal {
    Signal::Warn(Box::new(TaskWarning::from_server(
        "question_not_in_chat",
        "The task asks the end user, but the chat cannot show the question, because the turn that \
         started the task has completed.",
        "Show the task's questions with useTask. Or post an instruction, and ask in the new turn.",
        now,
    )))
}
