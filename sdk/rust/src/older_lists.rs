//! Tells whether the running handler gets the message lists of older libraries.
//!
//! A replay recognises steps and calls by their arguments. So a task that an older library began
//! keeps that library's lists, which decode fewer charsets and lack the reasons for denials and the
//! AI SDK's file names.

tokio::task_local! {
    /// A `History` cannot carry this flag, because programs construct it from its public fields and
    /// hash its content.
    pub static OLDER_LISTS: bool;
}

/// Returns false outside a handler, and in a Tokio task that a handler has spawned.
pub fn has_older_lists() -> bool {
    OLDER_LISTS.try_with(|is_older| *is_older).unwrap_or(false)
}
