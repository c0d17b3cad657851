//! What a realtime app has used.

/// An app's usage in one month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppUsage {
    /// Messages sent.
    pub messages: u64,
    /// Peak concurrent connections.
    pub peak_connections: u64,
}
