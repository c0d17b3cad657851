//! Decides which format to use when a conversation history is converted to a list of messages for a
//! model. Older versions of this library produced a slightly different (legacy) format.
//!
//! A handler may pass such a list to a child task. When the handler is later run again to resume
//! its task, it must pass exactly the same list. So a task that began on an older version keeps
//! getting the legacy format.
//!
//! The legacy format decodes fewer charsets. It also omits the file names in messages for the AI
//! SDK, and the reasons why tool calls were denied.

tokio::task_local! {
    /// Whether the current handler uses the legacy format. This is a task-local value because a new
    /// field in `History` would break existing programs, which construct and hash `History` values
    /// themselves.
    pub static LEGACY_LISTS: bool;
}

/// Returns whether the current handler uses the legacy format. The result is false outside a
/// handler. It is also false in a Tokio task that a handler has spawned.
pub fn uses_legacy_lists() -> bool {
    LEGACY_LISTS
        .try_with(|is_legacy| *is_legacy)
        .unwrap_or(false)
}
