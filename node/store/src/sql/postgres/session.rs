//! The settings and timeouts of a connection.

use std::time::Duration;

use muster_protocol::limits::Limits;

use super::connect::Target;

/// How a pool's statements are planned.
#[derive(Clone, Copy, Debug)]
pub enum Plans {
    ByStatistics,
    /// Once, and over an index. For statements that find rows by keys or their ranges: a plan that
    /// reads the whole table is right while that is empty, and would be kept while it grows by
    /// thousands of rows a second.
    ByKey,
}

/// The planner's settings for [`Plans::ByKey`].
pub const BY_KEY_SETTINGS: [(&str, &str); 6] = [
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("enable_hashjoin", "off"),
    ("enable_mergejoin", "off"),
    ("enable_sort", "off"),
    ("plan_cache_mode", "force_generic_plan"),
];

/// The reply timeout of a statement: the server's timeout plus up to 50% for a busy machine, as far
/// as the call timeout allows.
pub(super) fn answer_timeout(limits: &Limits) -> Duration {
    let statement_ms = limits.store_statement_timeout_ms;
    let call_ms = limits.store_call_timeout_ms;
    Duration::from_millis(statement_ms + statement_ms.min(call_ms.saturating_sub(statement_ms)) / 2)
}

/// A name as SQL text.
#[must_use]
pub fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Settings for each new connection, or behind a pooler for each transaction. Commits are made
/// durable whatever the server's default; its setting for standbys is kept.
pub(super) fn session_settings(limits: &Limits, plans: Plans, target: &Target) -> String {
    let is_local = target.is_pooled;
    let set = if is_local { "SET LOCAL" } else { "SET" };
    let path = target
        .schema
        .as_ref()
        .map(|schema| format!("{set} search_path = {}; ", quoted(schema)))
        .unwrap_or_default();

    let statement_ms = limits.store_statement_timeout_ms;
    let plans = match plans {
        Plans::ByStatistics => String::new(),
        Plans::ByKey => {
            let by_key = BY_KEY_SETTINGS
                .map(|(name, value)| format!("{set} {name} = {value}; "))
                .concat();
            // Citus needs a statement's values to find its shard.
            format!(
                "{by_key}SELECT set_config('plan_cache_mode', 'auto', {is_local}) FROM pg_extension WHERE extname = 'citus'; "
            )
        }
    };

    // PostgreSQL overestimates recursive queries, and would compile one for half a second to run it
    // for a few milliseconds.
    format!(
        "{path}{plans}{set} jit = off; {set} statement_timeout = {statement_ms}; {set} lock_timeout = {statement_ms}; \
         {set} idle_in_transaction_session_timeout = {statement_ms}; \
         {set} default_transaction_isolation = 'read committed'; \
         SELECT set_config('synchronous_commit', 'on', {is_local}) WHERE current_setting('synchronous_commit') = 'off'"
    )
}
