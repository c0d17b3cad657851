//! Selects the legacy format of the message lists that a history produces for model providers.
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

/// Returns false outside a handler, and in a Tokio task that a handler has spawned.
pub fn uses_legacy_lists() -> bool {
    LEGACY_LISTS
        .try_with(|is_legacy| *is_legacy)
        .unwrap_or(false)
}
