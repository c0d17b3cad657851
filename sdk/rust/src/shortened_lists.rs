//! Lets the code that builds a message list for a model tell the current task that the list omits
//! some content. That code also runs in clients, so it cannot refer to a worker's types.

use std::sync::Arc;

pub trait ShorteningListener: Send + Sync {
    fn on_shortened_list(&self);
    fn on_unloaded_file(&self);
}

tokio::task_local! {
    /// The attempt that runs the current handler. `History` has no field for this, because programs
    /// construct and hash its values themselves.
    pub static SHORTENING_LISTENER: Arc<dyn ShorteningListener>;
}

/// Gives the current task a warning. Outside a handler, this does nothing.
pub fn report_shortened_list() {
    let _outside_handler = SHORTENING_LISTENER.try_with(|listener| listener.on_shortened_list());
}

/// Like [`report_shortened_list`], for a stored file whose content was not loaded. The handler may
/// have asked for that.
pub fn report_unloaded_file() {
    let _outside_handler = SHORTENING_LISTENER.try_with(|listener| listener.on_unloaded_file());
}
