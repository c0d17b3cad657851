//! A task as it is sent to the client or the provider on the task's channel.
//!
//! The *channel* is the socket topic on which the client and the provider exchange data.
//!
//! If the task's input contained files, the server may have moved them to file storage. The payload
//! then leaves out the whole input, because the stored input has only references in place of the
//! files.

use serde::Serialize;

use super::TaskSide;
use crate::base::json::Json;
use crate::limits::REPEATED_INPUT_BYTES_MAX;
use crate::tasks::record::{Task, TaskView};

#[must_use]
pub fn view(task: &Task, side: TaskSide) -> TaskView<'_> {
    match side {
        TaskSide::Client => task.client_view(),
        TaskSide::Provider => task.worker_view(),
    }
}

/// Builds the payload `{"task": …}` for one side.
#[must_use]
pub fn task_payload(task: &Task, side: TaskSide) -> Json {
    #[derive(Serialize)]
    struct Payload<'a> {
        task: TaskView<'a>,
    }
    let mut task_view = view(task, side);
    let null = Json::null();

    // A large input is normally left out to save bandwidth. The provider of an unfinished task
    // still gets the input, because the provider needs it to do the work.
    let is_input_needed = side == TaskSide::Provider && !task.status.is_final();
    if task.input_bytes() > REPEATED_INPUT_BYTES_MAX && !is_input_needed
        || task.has_stored_inline_files()
    {
        task_view.input = &null;
        task_view.input_omitted = true;
    }
    Json::from_value(&Payload { task: task_view })
}
