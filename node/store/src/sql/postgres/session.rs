//! The settings and timeouts of a connection.

use std::time::Duration;

use muster_protocol::limits::Limits;

/// How a pool's statements are planned.
#[derive(Clone, Copy, Debug)]
pub enum Plans {
    ByStatistics,
    /// Once, and over an index. For statements that find rows by keys or their ranges: a plan that reads the whole table is
    /// right while that is empty, and would be kept while it grows by thousands of rows a second.
    ByKey,
}

/// The planner's settings for [`Plans::ByKey`].
pub const BY_KEY_SETTINGS: [(&str, &str); 7] = [
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("enable_hashjoin", "off"),
    ("enable_mergejoin", "off"),
    ("enable_sort", "off"),
    ("jit", "off"),
    ("plan_cache_mode", "force_generic_plan"),
];

/// The reply timeout of a statement: the server's timeout plus up to 50% for a busy machine, as far as the call timeout
/// allows.
pub(super) fn answer_timeout(limits: &Limits) -> Duration {
    let (statement_ms, call_ms) = (limits.store_statement_timeout_ms, limits.store_call_timeout_ms);
    Duration::from_millis(statement_ms + statement_ms.min(call_ms.saturating_sub(statement_ms)) / 2)
}

/// A name as SQL text.
#[must_use]
pub fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Settings for each new connection. Commits are made durable whatever the server's default; its setting for standbys
/// is kept.
pub(super) fn session_settings(limits: &Limits, plans: Plans, schema: Option<&str>) -> String {
    let path = schema.map(|schema| format!("SET search_path = {}; ", quoted(schema))).unwrap_or_default();
    let statement_ms = limits.store_statement_timeout_ms;
    let plans = match plans {
        Plans::ByStatistics => String::new(),
        Plans::ByKey => BY_KEY_SETTINGS.map(|(name, value)| format!("SET {name} = {value}; ")).concat(),
    };
    format!(
        "{path}{plans}SET statement_timeout = {statement_ms}; SET lock_timeout = {statement_ms}; \
         SET idle_in_transaction_session_timeout = {statement_ms}; \
         SET default_transaction_isolation = 'read committed'; \
         SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'"
    )
}
