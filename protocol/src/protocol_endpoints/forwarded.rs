//! Decides what a web page may see when a backend forwards the page's request. The backend uses its
//! own agent key, and names the end user in `external_client`.

use super::object::Object;
use super::responses::RESPONSES;
use crate::base::json::Json;
use crate::conversations::request::TurnInput;
use crate::outsiders::end_user;
use crate::tasks::record::Task;

/// Returns whether the task is one of this end user's chat messages. Other tasks can name the same
/// user in `external_client`, but those tasks are private to the backend.
#[must_use]
pub fn is_chat_of(task: &Task, user: &str) -> bool {
    task.external_client.as_deref() == Some(user)
        && task.parent().is_none()
        && task.has_chat_input()
}

/// Returns the task as an end user may see it. The options of a forwarded request stay visible,
/// because the user's own page sent them.
#[must_use]
pub fn task_for_end_user(task: Task) -> Task {
    let options = task
        .has_forwarded_options()
        .then(|| TurnInput::from_task(&task).options)
        .flatten();

    let visible_task = end_user::task_for_end_user(task);
    let Some(options) = options else {
        return visible_task;
    };

    // The instructions are hidden, because a backend usually adds its system prompt to the request
    // that it forwards.
    let public_options: Object = RESPONSES
        .fields_in(Some(&options))
        .filter(|name| name != "instructions");
    let options = RESPONSES
        .replace_in(Some(&options), &public_options)
        .or(Some(options));

    Task {
        input: Json::from_value(&TurnInput {
            options,
            ..TurnInput::from_task(&visible_task)
        }),
        ..visible_task
    }
}
