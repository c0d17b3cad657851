//! Decides whether a conversation history is converted to model messages in the legacy format,
//! which older versions of this library produced.
//!
//! A replay identifies steps and calls by their arguments, which may contain such a list. A task
//! that an older library started must therefore keep getting that library's format. The legacy
//! format decodes fewer charsets, and omits the reasons for denied tool calls and the AI SDK's file
//! names.

tokio::task_local! {
    /// Whether the current handler uses the legacy format. This cannot be a field of `History`,
    /// because programs construct a `History` from its public fields and hash its content.
    pub static LEGACY_LISTS: bool;
}

/// Returns whether the current handler uses the legacy format. The result is false outside a
/// handler, which includes any Tokio task that a handler has spawned.
pub fn uses_legacy_lists() -> bool {
    LEGACY_LISTS
        .try_with(|is_legacy| *is_legacy)
        .unwrap_or(false)
}
