//! Decides what an outsider sees of a task. An *outsider* is an end user, or an owner other than the
//! one who wrote a piece of the task. If a task's client and worker have different owners, they are
//! *buyer* and *seller*.
//!
//! Every function here builds its result from a list of what to show. It destructures its input
//! without `..`, or starts from an empty value, so a new field is private until somebody lists it.
//!
//! | Piece | What an outsider gets | Module |
//! | --- | --- | --- |
//! | An error | Its type, and a text that was written for the reader | [`errors`] |
//! | A question for staff, and its answer | That the task waits, and that the wait is over | [`output`] |
//! | The task and its messages, for an end user | What the user has sent, and the task's state | [`end_user`] |
//! | A child, for its parent's client | The child's state and outcome | [`child`] |
//! | The timeline | The events, without texts and host names | [`timeline`] |
//! | The buyer's end user | A value that is marked as untrusted | [`user`] |
//!
//! An account gets the fields of a `TaskView`, which is such a list too. `tasks::access` decides who
//! may open a task's steps, logs, cleanups and children, of which an outsider gets nothing. A staff
//! member with the role `viewer` sees what the operator sees, after `agents::secret_masks`.

pub mod child;
pub mod end_user;
pub mod errors;
pub mod output;
#[cfg(test)]
mod tests;
pub mod timeline;
pub mod user;
