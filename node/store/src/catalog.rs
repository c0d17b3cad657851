//! The list of all the store's tables. Each entry says how the table's rows are erased, and how
//! they count towards a storage quota. Retention, erasure, storage accounting and
//! `muster store copy` all work from this list.
//!
//! A test fails for a table that is missing here or in `docs/data.md`.

#[cfg(test)]
mod tests;

use self::ErasureRule::{ByOwnCode, Never, WithAccount, WithTask};
use self::OnConversationErasure::{Clear, Delete, Keep, Special};
use self::StorageAccounting::{
    ByOwnQuery, NotCounted, PerAgent, PerApp, PerTask, PerTaskWithChunks,
};

pub struct CatalogTable {
    pub name: &'static str,
    pub erased: &'static [ErasureRule],
    pub counted: StorageAccounting,
}

/// Says when and how a table's rows are deleted. The SQL conditions in the variants receive the
/// list of ids to erase as the parameter `?1`.
pub enum ErasureRule {
    /// The rows are deleted together with their task. The first field is the SQL condition that
    /// selects the rows by task id. The second field says what happens to the rows when the task's
    /// conversation is erased but the task remains.
    WithTask(&'static str, OnConversationErasure),
    /// The rows are deleted together with their agent or user. The fields are the table's key
    /// columns, and the SQL condition that selects the rows by account id.
    WithAccount(&'static str, &'static str),
    /// The table's own module deletes the rows.
    ByOwnCode,
    /// The table holds nothing that a user wrote.
    Never,
}

/// What happens to a task's rows in one table when the task's conversation is erased. The task's
/// content is removed. The task itself is not deleted, because entries in the payment ledger refer
/// to it.
pub enum OnConversationErasure {
    Delete,
    /// Sets this column to NULL, and keeps the rows.
    Clear(&'static str),
    /// The rows contain nothing of the conversation's content.
    Keep,
    /// The erasure of a conversation has its own code for this table.
    Special,
}

/// How a table's rows count towards their owner's stored bytes. Where a variant lists columns, each
/// row counts as the size of those columns plus a fixed overhead.
pub enum StorageAccounting {
    /// The size of these columns is charged to the task whose id is in the column `task`.
    PerTask(&'static [&'static str]),
    /// Like [`PerTask`], but a task has rows in this table only while its `tasks.has_chunks` flag
    /// is set.
    PerTaskWithChunks(&'static [&'static str]),
    /// The name of the column with an agent's id, and the columns whose size is charged to that
    /// agent.
    PerAgent(&'static str, &'static [&'static str]),
    /// The name of the column with an app's id, and the columns whose size is charged to that app.
    PerApp(&'static str, &'static [&'static str]),
    /// Storage accounting measures this table with a dedicated query.
    ByOwnQuery,
    NotCounted,
}

const fn table(
    name: &'static str,
    erased: &'static [ErasureRule],
    counted: StorageAccounting,
) -> CatalogTable {
    CatalogTable {
        name,
        erased,
        counted,
    }
}

/// The rule for a table that has its task's id in the column `task`.
const fn of_task(on_conversation_erasure: OnConversationErasure) -> ErasureRule {
    WithTask("task = ANY(?1)", on_conversation_erasure)
}

const OF_AGENT: &str = "agent = ANY(?1)";
const OF_OWNER: &str = "owner = ANY(?1)";
const OF_PARTY: &str = "client = ANY(?1) OR provider = ANY(?1)";
const OF_TEAM: &str = "team = ANY(ARRAY(SELECT id FROM teams WHERE owner = ANY(?1)))";
const OF_CLASS: &str = "class = ANY(ARRAY(SELECT class FROM hosted_classes WHERE owner = ANY(?1)))";
const OF_APP: &str = "app = ANY(ARRAY(SELECT id FROM apps WHERE owner = ANY(?1)))";
const OF_WEBHOOK: &str =
    "webhook = ANY(ARRAY(SELECT id FROM webhooks WHERE agent = ANY(?1) OR user_id = ANY(?1)))";

/// The analytics table. It is the only table in [`TABLES`] that the embedded store puts in a
/// separate file.
pub const ANALYTICS_TABLE: &str = "figures";

/// Each table is listed after the tables that it refers to. `muster store copy` goes through the
/// list in this order, and erasure goes through it in reverse.
#[rustfmt::skip]
pub const TABLES: &[CatalogTable] = &[
    table("meta", &[ByOwnCode], NotCounted),
    table("row_counts", &[Never], NotCounted),
    table("erasures", &[ByOwnCode], NotCounted),
    table("users", &[ByOwnCode], NotCounted),
    table("storage_usage", &[WithAccount("owner", OF_OWNER)], NotCounted),
    table("agents", &[ByOwnCode], ByOwnQuery),
    table("credentials", &[ByOwnCode], NotCounted),
    table("staff_tokens", &[Never], NotCounted),
    table("revocations", &[Never], NotCounted),
    table("agent_capabilities", &[WithAccount("capability, agent", OF_AGENT)], NotCounted),
    table("agent_viewers", &[WithAccount("agent, viewer", OF_AGENT)], NotCounted),
    table("input_schemas", &[WithAccount("agent, folded", OF_AGENT)],
        PerAgent("agent", &["document"])),
    table("former_public_keys", &[WithAccount("agent, replaced_at", OF_AGENT)],
        PerAgent("agent", &["public_key"])),
    table("departures", &[WithAccount("agent", OF_AGENT)], NotCounted),
    table("pending_outcomes", &[WithAccount("agent", OF_AGENT)], NotCounted),
    table("failed_buyers", &[WithAccount("agent, buyer", "agent = ANY(?1) OR buyer = ANY(?1)")],
        NotCounted),
    table("blocks", &[WithAccount("agent, other", "agent = ANY(?1) OR other = ANY(?1)")],
        NotCounted),
    table("heard", &[WithAccount("reader, node", "reader = ANY(?1)")], NotCounted),

    table("tasks", &[WithTask("id = ANY(?1)", Special)], ByOwnQuery),
    table("hirings", &[of_task(Keep)], NotCounted),
    table("handoffs", &[of_task(Delete)], PerTask(&["context"])),
    table("task_tags", &[of_task(Keep)], NotCounted),
    table("retried_tasks", &[of_task(Keep)], NotCounted),
    table("retry_links", &[of_task(Keep)], NotCounted),
    // Erasing a conversation clears only `step`, and keeps the amounts and tags. Otherwise, an end
    // user could lower their organisation's cost totals by erasing their conversations.
    // A row that marks deleted usage has its owner's id in the column `task`.
    table("task_usage", &[of_task(Clear("step")), WithAccount("task, report, meter", "task = ANY(?1)")],
        PerTask(&["step"])),
    table("deleted_usage", &[WithAccount("owner, hour, id", OF_OWNER)], NotCounted),
    table("budget_usage", &[of_task(Keep)], NotCounted),
    table("paid_budgets", &[of_task(Keep)], NotCounted),
    table("handled_messages", &[of_task(Keep)], NotCounted),
    // A wait without a result outlives its task, because the server must still end the open
    // negotiation or vote. The server then deletes the row.
    table("deal_waits", &[WithTask("task = ANY(?1) AND result IS NOT NULL", Keep),
        WithAccount("deal, team", OF_AGENT)], NotCounted),
    table("timeline", &[of_task(Clear("message"))], NotCounted),
    table("notes", &[of_task(Delete), WithAccount("task, id", "coalesce(from_agent, from_user) = ANY(?1)")],
        PerTask(&["content"])),
    table("streams", &[of_task(Special)], ByOwnQuery),
    table("chunks", &[of_task(Special)], PerTaskWithChunks(&["body", "key"])),
    table("stream_segments", &[of_task(Special)], ByOwnQuery),
    // These rows are deleted when their task ends, which is before any erasure.
    table("server_parts", &[of_task(Keep)], PerTask(&["part"])),
    table("task_checkpoints", &[of_task(Delete)], PerTask(&["state"])),
    table("worker_checkpoints", &[of_task(Delete)], PerTask(&["state"])),
    table("steps", &[of_task(Delete)], ByOwnQuery),
    // Undos and submitted cleanups are anonymized instead of deleted with their agent, because a
    // retry must know which steps may have been reversed.
    table("cleanups", &[of_task(Delete),
        WithAccount("task, id", "agent = ANY(?1) AND undoes IS NULL AND submitted IS NULL")],
        PerTask(&["input"])),
    table("descendant_undos", &[of_task(Delete)], NotCounted),
    table("orphaned_cleanups", &[of_task(Delete)], NotCounted),
    table("stopping_attempts", &[of_task(Keep), WithAccount("task, attempt, agent", OF_AGENT)], NotCounted),
    table("task_logs", &[of_task(Delete), WithAccount("task, id", OF_AGENT)],
        PerTask(&["message"])),
    table("answered_questions", &[of_task(Delete)], NotCounted),
    table("task_events", &[of_task(Delete)], PerTask(&["headers", "body"])),
    table("callbacks", &[of_task(Delete)], PerTask(&["name"])),
    table("task_channel_streams", &[of_task(Keep)], NotCounted),
    table("task_channel_chunks", &[of_task(Special)], PerTaskWithChunks(&["content"])),
    table("stalls", &[of_task(Keep)], NotCounted),
    table("taken_tasks", &[of_task(Keep), WithAccount("provider, at, task", "provider = ANY(?1)")],
        NotCounted),
    table("dead_letters", &[WithTask("(client, task) IN (SELECT client, id FROM tasks WHERE id = ANY(?1))", Keep),
        WithAccount("client, task", "client = ANY(?1)")], NotCounted),
    table("stream_tickets", &[of_task(Keep), WithAccount("hash", "coalesce(owner_agent, owner_user) = ANY(?1)")],
        NotCounted),
    table("conversations", &[ByOwnCode], ByOwnQuery),
    table("deleted_versions", &[Never], NotCounted),
    table("turns", &[ByOwnCode], NotCounted),
    table("turn_parts", &[of_task(Delete)], PerTask(&["parts"])),
    table("turn_states", &[of_task(Delete)], PerTask(&["delta"])),
    // An ended task keeps its queue entry until its review period is over.
    table("work", &[WithTask("id = ANY(?1)", Keep),
        WithAccount("id", "owner = ANY(ARRAY(SELECT id FROM apps WHERE owner = ANY(?1)))")],
        PerApp("owner", &["message"])),
    table("work_groups", &[WithAccount("lane", OF_APP)], NotCounted),
    table("work_strikes", &[WithAccount("agent", OF_AGENT)], NotCounted),
    table("holders", &[Never], NotCounted),
    table("rule_sets", &[WithAccount("owner", OF_OWNER)], NotCounted),
    table("rule_claims", &[of_task(Keep)], NotCounted),
    table("rule_open_tasks", &[of_task(Keep)], NotCounted),
    table("allowances", &[WithAccount("id", OF_OWNER)], NotCounted),
    table("allowance_versions", &[WithAccount("id, version", OF_OWNER)], NotCounted),
    table("wait_lanes", &[WithAccount("lane", OF_OWNER)], NotCounted),
    table("schedules", &[ByOwnCode, WithAccount("id", "client = ANY(?1)")], ByOwnQuery),

    table("files", &[ByOwnCode], ByOwnQuery),
    table("file_pieces", &[ByOwnCode], ByOwnQuery),
    table("task_files", &[ByOwnCode], NotCounted),
    table("file_holds", &[ByOwnCode], NotCounted),

    table("messages", &[WithAccount("seq", "from_agent = ANY(?1)"), WithAccount("seq", "to_agent = ANY(?1)")],
        ByOwnQuery),
    table("messages_swept", &[Never], NotCounted),
    table("keyed_requests", &[ByOwnCode], NotCounted),
    table("response_subjects", &[ByOwnCode], NotCounted),

    table("ledger_accounts", &[Never], NotCounted),
    table("ledger_entries", &[ByOwnCode], NotCounted),
    table("ledger_postings", &[Never], NotCounted),
    table("payment_channels", &[WithAccount("id",
        "(agent_a = ANY(?1) OR agent_b = ANY(?1)) AND status NOT IN ('pending', 'open', 'disputed')")],
        PerAgent("agent_a", &["document"])),
    table("transfer_receipts", &[WithAccount("channel, nonce", "channel = ANY(ARRAY(SELECT id FROM payment_channels
        WHERE (agent_a = ANY(?1) OR agent_b = ANY(?1)) AND status = 'closed'))")], ByOwnQuery),
    table("negotiations", &[WithAccount("id", OF_PARTY)], ByOwnQuery),
    table("agreements", &[WithAccount("id", OF_PARTY)], ByOwnQuery),
    // A row in this table records that an agreement has been used. If erasure deleted the row
    // first, the agreement would briefly look unused, and could be used again. Erasure therefore
    // leaves the row alone. The database deletes the row with its agreement, through a cascade.
    table("used_agreements", &[Never], NotCounted),

    table("webhooks", &[WithAccount("id", "agent = ANY(?1) OR user_id = ANY(?1)")], NotCounted),
    table("deliveries", &[ByOwnCode, WithAccount("id", OF_WEBHOOK), WithAccount("id", "subject = ANY(?1)"),
        WithAccount("id", "subject IN (SELECT id FROM payment_channels WHERE agent_a = ANY(?1) OR agent_b = ANY(?1))"),
        WithAccount("id", "event IN ('message.dead_letter', 'message.expired') AND (SELECT from_agent FROM messages m WHERE m.id = subject) = ANY(?1)")],
        NotCounted),
    table("delivery_attempts", &[WithAccount("webhook, number", OF_WEBHOOK)], NotCounted),
    table("lost_deliveries", &[Never], NotCounted),

    table("teams", &[ByOwnCode, WithAccount("id", OF_OWNER)], ByOwnQuery),
    table("team_members", &[WithAccount("agent, team", OF_TEAM)], NotCounted),
    table("team_workers", &[WithAccount("agent, team", OF_TEAM), WithAccount("agent, team", OF_AGENT)],
        NotCounted),
    table("team_entries", &[ByOwnCode, WithAccount("team, id", OF_TEAM)], ByOwnQuery),
    table("team_terms", &[ByOwnCode, WithAccount("team, term, entry", OF_TEAM)], NotCounted),

    table("apps", &[ByOwnCode], NotCounted),
    table("app_keys", &[ByOwnCode], NotCounted),
    table("app_usage", &[ByOwnCode], NotCounted),
    table("app_agents", &[WithAccount("agent", OF_AGENT)], NotCounted),
    table("app_channels", &[ByOwnCode], NotCounted),
    table("app_messages", &[ByOwnCode], ByOwnQuery),
    table("app_message_keys", &[Never], NotCounted),
    table("app_positions", &[Never], NotCounted),
    table("app_purged_channels", &[Never], NotCounted),
    table("removed_apps", &[Never], NotCounted),
    table("interventions", &[ByOwnCode], PerApp("app", &["body"])),

    table("hosted_classes", &[ByOwnCode], NotCounted),
    table("hosted_pages", &[WithAccount("class, name, number", OF_CLASS)], ByOwnQuery),
    table("hosted_timers", &[WithAccount("class, name, id", OF_CLASS)], ByOwnQuery),
    // A hosted instance must be erased before its stored pages, because a node can write new pages
    // for as long as the instance exists. Erasure goes through this list in reverse, so the
    // instances are listed after the pages.
    table("hosted_instances", &[WithAccount("class, name", OF_CLASS)], ByOwnQuery),

    table(ANALYTICS_TABLE, &[ByOwnCode], NotCounted),
];

/// Each table's name with each of its rules, in the order of erasure.
pub fn erasure_rules() -> impl Iterator<Item = (&'static str, &'static ErasureRule)> {
    TABLES
        .iter()
        .rev()
        .flat_map(|table| table.erased.iter().map(|rule| (table.name, rule)))
}
