//! Every table, with how it is erased and copied.
//! A test fails for a table that is missing here or in `docs/reference/tables.md`.

#[cfg(test)]
mod tests;

use self::Erased::{ByOwnCode, Never, WithAccount, WithTask};

pub struct Table {
    pub name: &'static str,
    pub erased: &'static [Erased],
}

/// Conditions take a list of ids as `?1`.
pub enum Erased {
    /// The rows that belong to these tasks.
    WithTask(&'static str),
    /// The table's key, and the rows that belong to these agents and users.
    WithAccount(&'static str, &'static str),
    ByOwnCode,
    /// The table holds nothing that a user wrote.
    Never,
}

const fn table(name: &'static str, erased: &'static [Erased]) -> Table {
    Table { name, erased }
}

const OF_TASK: Erased = WithTask("task = ANY(?1)");
const OF_AGENT: &str = "agent = ANY(?1)";
const OF_OWNER: &str = "owner = ANY(?1)";
const OF_PARTY: &str = "client = ANY(?1) OR provider = ANY(?1)";
const OF_TEAM: &str = "team = ANY(ARRAY(SELECT id FROM teams WHERE owner = ANY(?1)))";
const OF_CLASS: &str = "class = ANY(ARRAY(SELECT class FROM hosted_classes WHERE owner = ANY(?1)))";
const OF_APP: &str = "app = ANY(ARRAY(SELECT id FROM apps WHERE owner = ANY(?1)))";
const OF_WEBHOOK: &str =
    "webhook = ANY(ARRAY(SELECT id FROM webhooks WHERE agent = ANY(?1) OR user_id = ANY(?1)))";

/// The one table of [`TABLES`] that the embedded store keeps in another file.
pub const FIGURES: &str = "figures";

/// A table comes after the tables that it refers to. The copy goes through the list in this order,
/// and erasure in reverse.
#[rustfmt::skip]
pub const TABLES: &[Table] = &[
    table("meta", &[Never]),
    table("row_counts", &[Never]),
    table("erasures", &[ByOwnCode]),
    table("users", &[ByOwnCode]),
    table("storage_usage", &[WithAccount("owner", OF_OWNER)]),
    table("agents", &[ByOwnCode]),
    table("credentials", &[ByOwnCode]),
    table("agent_capabilities", &[WithAccount("capability, agent", OF_AGENT)]),
    table("input_schemas", &[WithAccount("agent, folded", OF_AGENT)]),
    table("former_public_keys", &[WithAccount("agent, replaced_at", OF_AGENT)]),
    table("pending_outcomes", &[WithAccount("agent", OF_AGENT)]),
    table("blocks", &[WithAccount("agent, other", "agent = ANY(?1) OR other = ANY(?1)")]),
    table("heard", &[WithAccount("reader, node", "reader = ANY(?1)")]),

    table("tasks", &[WithTask("id = ANY(?1)")]),
    table("hirings", &[OF_TASK]),
    table("handoffs", &[OF_TASK]),
    table("task_tags", &[OF_TASK]),
    table("retried_tasks", &[OF_TASK]),
    table("retry_links", &[OF_TASK]),
    table("task_usage", &[OF_TASK]),
    table("budget_usage", &[OF_TASK]),
    table("paid_budgets", &[OF_TASK]),
    table("handled_messages", &[OF_TASK]),
    table("deal_waits", &[OF_TASK]),
    table("timeline", &[OF_TASK]),
    table("notes", &[OF_TASK, WithAccount("task, id", "coalesce(from_agent, from_user) = ANY(?1)")]),
    table("streams", &[OF_TASK]),
    table("chunks", &[OF_TASK]),
    table("stream_segments", &[OF_TASK]),
    table("server_parts", &[OF_TASK]),
    table("task_checkpoints", &[OF_TASK]),
    table("worker_checkpoints", &[OF_TASK]),
    table("steps", &[OF_TASK]),
    table("cleanups", &[OF_TASK, WithAccount("task, id", OF_AGENT)]),
    table("task_logs", &[OF_TASK, WithAccount("task, id", OF_AGENT)]),
    table("answered_questions", &[OF_TASK]),
    table("task_events", &[OF_TASK]),
    table("callbacks", &[OF_TASK]),
    table("task_channel_streams", &[OF_TASK]),
    table("task_channel_chunks", &[OF_TASK]),
    table("stalls", &[OF_TASK]),
    table("taken_tasks", &[OF_TASK, WithAccount("provider, at, task", "provider = ANY(?1)")]),
    table("dead_letters", &[WithTask("(client, task) IN (SELECT client, id FROM tasks WHERE id = ANY(?1))"),
        WithAccount("client, task", "client = ANY(?1)")]),
    table("stream_tickets", &[OF_TASK, WithAccount("hash", "coalesce(owner_agent, owner_user) = ANY(?1)")]),
    table("conversations", &[ByOwnCode]),
    table("deleted_versions", &[Never]),
    table("turns", &[ByOwnCode]),
    table("turn_parts", &[OF_TASK]),
    table("turn_states", &[OF_TASK]),
    table("work", &[WithAccount("id", "owner = ANY(ARRAY(SELECT id FROM apps WHERE owner = ANY(?1)))")]),
    table("work_groups", &[WithAccount("lane", OF_APP)]),
    table("work_strikes", &[WithAccount("agent", OF_AGENT)]),
    table("holders", &[Never]),
    table("rule_sets", &[WithAccount("owner", OF_OWNER)]),
    table("rule_claims", &[OF_TASK]),
    table("rule_open_tasks", &[OF_TASK]),
    table("allowances", &[WithAccount("id", OF_OWNER)]),
    table("allowance_versions", &[WithAccount("id, version", OF_OWNER)]),
    table("wait_lanes", &[WithAccount("lane", OF_OWNER)]),
    table("schedules", &[ByOwnCode, WithAccount("id", "client = ANY(?1)")]),

    table("files", &[ByOwnCode]),
    table("file_pieces", &[ByOwnCode]),
    table("task_files", &[ByOwnCode]),

    table("messages", &[WithAccount("seq", "from_agent = ANY(?1)"), WithAccount("seq", "to_agent = ANY(?1)")]),
    table("messages_swept", &[Never]),
    table("keyed_requests", &[ByOwnCode]),
    table("response_subjects", &[ByOwnCode]),

    table("ledger_accounts", &[Never]),
    table("ledger_entries", &[ByOwnCode]),
    table("ledger_postings", &[Never]),
    table("payment_channels", &[WithAccount("id",
        "(agent_a = ANY(?1) OR agent_b = ANY(?1)) AND status NOT IN ('pending', 'open', 'disputed')")]),
    table("transfer_receipts", &[WithAccount("channel, nonce", "channel = ANY(ARRAY(SELECT id FROM payment_channels
        WHERE (agent_a = ANY(?1) OR agent_b = ANY(?1)) AND status = 'closed'))")]),
    table("negotiations", &[WithAccount("id", OF_PARTY)]),
    table("agreements", &[WithAccount("id", OF_PARTY)]),
    // A row goes with its agreement by a cascade. Erasing it first would let the agreement be used
    // again in between.
    table("used_agreements", &[Never]),

    table("webhooks", &[WithAccount("id", "agent = ANY(?1) OR user_id = ANY(?1)")]),
    table("deliveries", &[ByOwnCode, WithAccount("id", OF_WEBHOOK), WithAccount("id", "subject = ANY(?1)"),
        WithAccount("id", "subject IN (SELECT id FROM payment_channels WHERE agent_a = ANY(?1) OR agent_b = ANY(?1))"),
        WithAccount("id", "event = 'message.dead_letter' AND (SELECT from_agent FROM messages m WHERE m.id = subject) = ANY(?1)")]),
    table("delivery_attempts", &[WithAccount("webhook, number", OF_WEBHOOK)]),

    table("teams", &[ByOwnCode, WithAccount("id", OF_OWNER)]),
    table("team_members", &[WithAccount("agent, team", OF_TEAM)]),
    table("team_workers", &[WithAccount("agent, team", OF_TEAM), WithAccount("agent, team", OF_AGENT)]),
    table("team_entries", &[ByOwnCode, WithAccount("team, id", OF_TEAM)]),
    table("team_terms", &[ByOwnCode, WithAccount("team, term, entry", OF_TEAM)]),

    table("apps", &[ByOwnCode]),
    table("app_keys", &[ByOwnCode]),
    table("app_usage", &[ByOwnCode]),
    table("app_agents", &[WithAccount("agent", OF_AGENT)]),
    table("app_channels", &[ByOwnCode]),
    table("app_messages", &[ByOwnCode]),
    table("app_message_keys", &[Never]),
    table("app_positions", &[Never]),
    table("app_purged_channels", &[Never]),
    table("removed_apps", &[Never]),
    table("interventions", &[ByOwnCode]),

    table("hosted_classes", &[ByOwnCode]),
    table("hosted_pages", &[WithAccount("class, name, number", OF_CLASS)]),
    table("hosted_timers", &[WithAccount("class, name, id", OF_CLASS)]),
    // An instance is erased before its pages, which fences off any node that still writes them.
    table("hosted_instances", &[WithAccount("class, name", OF_CLASS)]),

    table(FIGURES, &[ByOwnCode]),
];

/// Each table's name with each of its rules, in the order of erasure.
pub fn erasure_rules() -> impl Iterator<Item = (&'static str, &'static Erased)> {
    TABLES
        .iter()
        .rev()
        .flat_map(|table| table.erased.iter().map(|rule| (table.name, rule)))
}
