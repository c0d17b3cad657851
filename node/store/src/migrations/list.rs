//! The migrations, in the order in which they run. One list covers both SQLite and PostgreSQL.
//! Never change or move a migration that has been released.
//!
//! Each entry says whether nodes of an older release can keep running beside it:
//!
//! * `rolling!` names SQL files that only add what older nodes can ignore, and that read no existing
//!   table. `tests/store/migrations.test.mjs` checks that.
//! * `stopping!` names SQL files that may do anything. All nodes stop for such a migration.
//! * `rewrite` names a [`Rewrite`], which changes many rows in batches. All nodes stop for it too.

use super::rewrites::{self, Rewrite};
use crate::sql::Dialect;

/// What a migration does to one kind of database.
#[derive(Clone, Copy)]
pub(super) enum Action {
    /// Statements that run in one transaction.
    Sql(&'static str),
    Rewrite(&'static Rewrite),
}

pub(super) struct Migration {
    pub name: &'static str,
    pub stops_older_nodes: bool,
    /// `None` if the migration does not apply to this database.
    pub sqlite: Option<Action>,
    pub postgres: Option<Action>,
}

impl Migration {
    pub const fn action(&self, dialect: Dialect) -> Option<Action> {
        match dialect {
            Dialect::Sqlite => self.sqlite,
            Dialect::Postgres => self.postgres,
        }
    }
}

macro_rules! sql_file {
    ($name:literal, $dialect:literal) => {
        Some(Action::Sql(include_str!(concat!(
            "./", $name, ".", $dialect, ".sql"
        ))))
    };
}

macro_rules! sql_migration {
    ($stops:literal, $name:literal) => {
        sql_migration!(
            $stops,
            $name,
            sql_file!($name, "sqlite"),
            sql_file!($name, "postgres")
        )
    };
    ($stops:literal, $name:literal, sqlite) => {
        sql_migration!($stops, $name, sql_file!($name, "sqlite"), None)
    };
    ($stops:literal, $name:literal, postgres) => {
        sql_migration!($stops, $name, None, sql_file!($name, "postgres"))
    };
    ($stops:literal, $name:literal, $sqlite:expr, $postgres:expr) => {
        Migration {
            name: $name,
            stops_older_nodes: $stops,
            sqlite: $sqlite,
            postgres: $postgres,
        }
    };
}

macro_rules! rolling {
    ($($argument:tt)+) => {
        sql_migration!(false, $($argument)+)
    };
}

macro_rules! stopping {
    ($($argument:tt)+) => {
        sql_migration!(true, $($argument)+)
    };
}

const fn rewrite(name: &'static str, rewrite: &'static Rewrite) -> Migration {
    Migration {
        name,
        stops_older_nodes: true,
        sqlite: Some(Action::Rewrite(rewrite)),
        postgres: Some(Action::Rewrite(rewrite)),
    }
}

/// The store's migrations. A migration's *number* is its position in this list, counted from 1.
pub(super) const STORE_MIGRATIONS: &[Migration] = &[
    rolling!("01_initial"),
    rolling!("02_chunk_journal", sqlite),
    rolling!("03_revocations", sqlite),
    rolling!("04_stopped_agents"),
    rolling!("05_ledger"),
    rolling!("06_negotiations"),
    rolling!("07_messages"),
    rolling!("08_task_channel"),
    rolling!("09_idempotency"),
    rolling!("10_webhooks"),
    rolling!("11_teams"),
    rolling!("12_handoffs"),
    rolling!("13_lists"),
    rolling!("14_queues"),
    rolling!("15_makers"),
    rolling!("16_clocks", postgres),
    rolling!("17_stream_tickets"),
    rolling!("18_audiences"),
    rolling!("19_stalls"),
    rolling!("20_team_terms"),
    rolling!("21_capabilities"),
    rolling!("22_ended_stream_tickets"),
    rolling!("23_heard_streams"),
    rolling!("24_heard"),
    rolling!("25_user_columns", sqlite),
    rolling!("26_apps"),
    rolling!("27_app_history"),
    rolling!("28_interventions"),
    rolling!("29_app_agents"),
    rolling!("30_hosted"),
    rolling!("31_work"),
    rolling!("32_access"),
    rolling!("33_row_counts"),
    rolling!("34_channel_positions"),
    rolling!("35_large_rows", sqlite),
    rolling!("36_pending_outcomes"),
    rolling!("37_work_indexes", postgres),
    rolling!("38_node_formats", postgres),
    rolling!("39_conversations"),
    rolling!("40_turn_messages"),
    rolling!("41_erasure"),
    rolling!("42_packed_streams"),
    rolling!("43_reasons"),
    rolling!("44_steps"),
    rolling!("45_chunk_checksums"),
    rolling!("46_conversation_versions"),
    rolling!("47_turn_states"),
    rolling!("48_rules"),
    rolling!("49_events"),
    rolling!("50_schedules"),
    rolling!("51_files"),
    rolling!("52_retry_chains"),
    rolling!("53_answer_times"),
    rolling!("54_allowance_versions"),
    rolling!("55_transfer_receipts"),
    rolling!("56_paid_work"),
    rolling!("57_handlers"),
    rolling!("58_cleanups"),
    rolling!("59_members", postgres),
    rolling!("60_undos"),
    rolling!("61_owners"),
    rolling!("62_agreement_lifetimes"),
    rolling!("63_agreement_withdrawals"),
    rolling!("64_capability_prices"),
    rolling!("65_price_changes"),
    rolling!("66_staff_tokens"),
    rolling!("67_lost_deliveries"),
    rolling!("68_class_projects"),
    rolling!("69_failing_schedules"),
    rolling!("70_file_holds"),
    rolling!("71_app_losses"),
    rewrite("webhook_expiry", &rewrites::webhook_expiry::REWRITE),
    rewrite("task_records", &rewrites::task_records::REWRITE),
    rewrite("seller_errors", &rewrites::seller_errors::REWRITE),
    rewrite("answer_times", &rewrites::answer_times::REWRITE),
    rewrite("response_index", &rewrites::erasure_indexes::RESPONSES),
    rewrite("delivery_index", &rewrites::erasure_indexes::DELIVERIES),
    rewrite("team_terms", &rewrites::team_terms::REWRITE),
    rewrite("schedule_holds", &rewrites::file_holds::OF_SCHEDULES),
    rewrite("task_holds", &rewrites::file_holds::OF_TASKS),
    stopping!("81_rewrite_marks"),
    stopping!("82_single_layouts"),
    rewrite("capability_index", &rewrites::capability_index::REWRITE),
    rewrite("cron_expressions", &rewrites::cron_expressions::REWRITE),
    rewrite("rule_time_zones", &rewrites::rule_time_zones::REWRITE),
    rewrite("progress_owners", &rewrites::progress_owners::REWRITE),
    stopping!("87_class_packages"),
    stopping!("88_rules_scope"),
    stopping!("89_publication_data"),
    stopping!("90_schema_versions"),
    stopping!("91_revocations"),
    stopping!("92_turn_cleanups"),
    stopping!("93_unqueued_index"),
    stopping!("94_deleted_usage"),
    stopping!("95_event_tags"),
    stopping!("96_task_holds"),
    stopping!("97_descendant_undos"),
    stopping!("98_queried_facts"),
    rewrite("task_flags", &rewrites::task_flags::REWRITE),
    rewrite("job_facts", &rewrites::queried_facts::OF_JOBS),
    rewrite("own_offers", &rewrites::queried_facts::OF_NEGOTIATIONS),
    rewrite("team_keys", &rewrites::queried_facts::OF_TEAMS),
    rewrite("agent_viewers", &rewrites::queried_facts::OF_AGENTS),
    rewrite("direct_tasks", &rewrites::direct_tasks::REWRITE),
];

/// Migrations of the embedded analytics database, which is a separate file.
pub(super) const ANALYTICS_MIGRATIONS: &[Migration] = &[
    rolling!("figures_01", sqlite),
    rolling!("figures_02", sqlite),
];
