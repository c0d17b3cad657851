//! A task as one side of its channel sees it.

use serde::Serialize;

use super::Side;
use crate::base::json::Json;
use crate::limits::REPEATED_INPUT_BYTES_MAX;
use crate::tasks::record::{Task, TaskView};

#[must_use]
pub fn view(task: &Task, side: Side) -> TaskView<'_> {
    match side {
        Side::Client => task.client_view(),
        Side::Provider => task.view(),
    }
}

/// `{"task": …}`, as a side sees it.
#[must_use]
pub fn task_payload(task: &Task, side: Side) -> Json {
    #[derive(Serialize)]
    struct Payload<'a> {
        task: TaskView<'a>,
    }
    let mut shown = view(task, side);
    let null = Json::null();

    // Only a provider that still has the work to do needs a large input.
    let is_needed = side == Side::Provider && !task.status.is_final();
    if task.input_bytes() > REPEATED_INPUT_BYTES_MAX && !is_needed || task.has_stored_inline_files()
    {
        shown.input = &null;
        shown.input_omitted = true;
    }
    Json::of(&Payload { task: shown })
}
