//! Recognises a user's reply to a question that a response has shown as plain text. The reply names
//! no task, so it cannot answer the question.

use crate::conversations::request::TurnInput;
use crate::protocol_endpoints::history::ChatMessage;
use crate::protocol_endpoints::questions::prompt_of;
use crate::tasks::record::Task;
use crate::tasks::record::questions::Respondent;

/// The exchange that precedes a user's new message.
pub struct TextReply {
    user_text: String,
    assistant_text: String,
}

impl TextReply {
    /// Returns `None` unless the new message follows an answer whose last paragraph has a question
    /// mark. This spares most chat requests the search for a waiting task.
    pub(in crate::protocol_endpoints) fn find(messages: &[ChatMessage]) -> Option<Self> {
        let [earlier @ .., answer, reply] = messages else {
            return None;
        };
        if answer.role != "assistant" || reply.role != "user" {
            return None;
        }

        let assistant_text = answer.text();
        let last_paragraph = assistant_text.trim_end().rsplit("\n\n").next()?;
        if !last_paragraph.contains(['?', '？', '؟']) {
            return None;
        }

        let user_message = earlier.iter().rfind(|message| message.role == "user")?;
        Some(Self {
            user_text: user_message.text(),
            assistant_text,
        })
    }

    /// Returns whether the exchange has started this task, and shows an open question that
    /// `respondent` may answer. `task` must have been loaded with its input.
    #[must_use]
    pub fn is_meant_for(&self, task: &Task, respondent: Respondent) -> bool {
        let mut prompts = task
            .open_questions()
            .filter(|question| question.is_answerable_by(respondent))
            .map(prompt_of);
        prompts.any(|prompt| self.assistant_text.contains(prompt.trim()))
            && TurnInput::from_task(task).text.trim() == self.user_text.trim()
    }
}
