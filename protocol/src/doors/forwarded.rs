//! What a page may see when a backend forwards its request with the backend's own key and
//! `external_client`.

use super::object::Object;
use super::responses::RESPONSES;
use crate::base::json::Json;
use crate::conversations::end_user::without_backend_fields;
use crate::conversations::request::TurnInput;
use crate::tasks::record::Task;

/// Whether the task is part of this user's chats. Any other task with their name is the backend's
/// own work about them.
#[must_use]
pub fn is_chat_of(task: &Task, user: &str) -> bool {
    task.external_client.as_deref() == Some(user) && task.parent().is_none() && task.has_message()
}

/// The task as an end user sees it. A forwarded request's options are shown too, because the page
/// has sent them.
#[must_use]
pub fn shown_task(task: Task) -> Task {
    let options = task
        .has_forwarded_options()
        .then(|| TurnInput::of_task(&task).options)
        .flatten();
    let shown = without_backend_fields(task);
    let Some(options) = options else { return shown };

    // A backend usually adds its system prompt to the request that it forwards.
    let public: Object = RESPONSES
        .fields_in(Some(&options))
        .filter(|name| name != "instructions");
    let options = RESPONSES
        .replace_in(Some(&options), &public)
        .or(Some(options));
    Task {
        input: Json::of(&TurnInput {
            options,
            ..TurnInput::of_task(&shown)
        }),
        ..shown
    }
}
