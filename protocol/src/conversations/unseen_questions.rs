//! Warns a background child whose question the chat cannot show.
//!
//! A chat shows a descendant's question as a part of the *turn*, which is the task that answers one
//! message. The descendant keeps running after the turn has completed, but the turn takes no more
//! parts. Unless the page follows the descendant itself, the end user never sees the question.

use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::Signal;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::questions::{Respondent, TaskQuestion};
use crate::tasks::record::warnings::TaskWarning;

/// Returns the descendants whose questions for the end user are open on this turn. Call this before
/// applying an event, because a turn forgets its questions when it ends.
pub fn asking_descendants(turn: &Job) -> Vec<TaskId> {
    if turn.conversation_if_turn().is_none() {
        return Vec::new();
    }

    turn.state
        .waits
        .questions()
        .filter_map(asker_of_end_user)
        .filter(|asker| *asker != turn.id)
        .collect()
}

/// Returns the task that asked, if this is the copy of a question that the end user may answer.
pub fn asker_of_end_user(copy: &TaskQuestion) -> Option<TaskId> {
    if copy.is_answerable_by(Respondent::Client) {
        copy.task_id
    } else {
        None
    }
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
