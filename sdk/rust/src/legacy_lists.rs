//! Decides which format to use when a conversation history is converted to a list of messages for a
//! model. Older versions of this library produced a slightly different (legacy) format.
//!
//! A handler may pass such a list to a child task, and a replay must then pass exactly the same
//! list. So a task that began on an older version keeps getting the legacy format. That format
//! decodes fewer charsets. It also omits the reasons for denied tool calls, and the AI SDK's file
//! names.

tokio::task_local! {
    /// Whether the current handler uses the legacy format. This is a task-local value because a new
    /// field in `History` would break existing programs, which construct and hash `History` values
    /// themselves.
    pub static LEGACY_LISTS: bool;
}

/// Returns whether the current handler uses the legacy format. The result is false outside a
/// handler, which includes any Tokio task that a handler has spawned.
pub fn uses_legacy_lists() -> bool {
    LEGACY_LISTS
        .try_with(|is_legacy| *is_legacy)
        .unwrap_or(false)
}
