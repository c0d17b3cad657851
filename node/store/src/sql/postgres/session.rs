//! The settings and timeouts of a connection.

use std::time::Duration;

use muster_protocol::limits::Limits;

use super::connect::ConnectionTarget;

/// How a pool's statements are planned.
#[derive(Clone, Copy, Debug)]
pub enum PlanningMode {
    /// PostgreSQL's default planning, which relies on table statistics.
    ByStatistics,
    /// Each statement is planned once, and always uses an index. This suits statements that look up
    /// keys or key ranges. The index is forced because the planner would choose a full scan while a
    /// table is empty. That plan would then be reused while the table grows by thousands of rows a
    /// second.
    ByKey,
}

/// The planner's settings for [`PlanningMode::ByKey`].
pub const BY_KEY_SETTINGS: [(&str, &str); 6] = [
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("enable_hashjoin", "off"),
    ("enable_mergejoin", "off"),
    ("enable_sort", "off"),
    ("plan_cache_mode", "force_generic_plan"),
];

/// Returns how long to wait for the reply to a statement. This is the server's statement timeout,
/// plus a margin of up to 50% in case the machine is busy. The margin is reduced if necessary, to
/// stay within the call timeout.
pub(super) fn reply_timeout(limits: &Limits) -> Duration {
    let statement_ms = limits.store_statement_timeout_ms;
    let call_ms = limits.store_call_timeout_ms;
    Duration::from_millis(statement_ms + statement_ms.min(call_ms.saturating_sub(statement_ms)) / 2)
}

/// Quotes an SQL identifier.
#[must_use]
pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the SQL that configures each new connection, or each transaction if a pooler is used. It
/// makes commits durable even if the server defaults to `synchronous_commit = off`. Other values of
/// that setting, which concern standbys, are left unchanged.
///
/// The last statement is a SELECT of one text column, which `Pooler::with_settings` extends.
pub(super) fn session_settings(
    limits: &Limits,
    plans: PlanningMode,
    target: &ConnectionTarget,
) -> String {
    let is_local = target.is_pooled;
    let set = if is_local { "SET LOCAL" } else { "SET" };
    let path = target
        .schema
        .as_ref()
        .map(|schema| format!("{set} search_path = {}; ", quote_identifier(schema)))
        .unwrap_or_default();

    let statement_ms = limits.store_statement_timeout_ms;
    let plans = match plans {
        PlanningMode::ByStatistics => String::new(),
        PlanningMode::ByKey => {
            let by_key = BY_KEY_SETTINGS
                .map(|(name, value)| format!("{set} {name} = {value}; "))
                .concat();
            // Citus needs the parameter values to choose a shard, so it cannot use generic plans.
            format!(
                "{by_key}SELECT set_config('plan_cache_mode', 'auto', {is_local}) FROM pg_extension WHERE extname = 'citus'; "
            )
        }
    };

    // JIT is off because PostgreSQL overestimates the cost of recursive queries. It would spend
    // half a second compiling a query that runs for a few milliseconds.
    format!(
        "{path}{plans}{set} jit = off; {set} statement_timeout = {statement_ms}; {set} lock_timeout = {statement_ms}; \
         {set} idle_in_transaction_session_timeout = {statement_ms}; \
         {set} default_transaction_isolation = 'read committed'; \
         SELECT set_config('synchronous_commit', 'on', {is_local}) WHERE current_setting('synchronous_commit') = 'off'"
    )
}
