//! Queries for the lists and statistics of the web console.
//!
//! Every index slows down the writes of all agents, so the console gets no index of its own over an
//! entire table. Open tasks are found through partial indexes. Ended tasks are found in the same
//! way as in the API's lists. A text search in other kinds of records may scan their table.
//!
//! A ledger entry has a *posting* for each account that it changes.

mod accounts;
mod deals;
mod failures;
mod hosted;
mod map;
mod money;
mod payments;
mod rules;
mod schedules;
mod select;
mod storage;
mod task_history;
mod work;

use std::ops::Range;

use muster_protocol::admin::map::MapLine;
use muster_protocol::admin::stored::{InstanceRow, StoredRow};
use muster_protocol::admin::{AgentRef, Backlog, ListFilter, StoredList};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{AgentId, AgreementId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::reports::backlog::{BacklogCounts, HeldGroup, QueueLoad};

use super::tasks::lists::TaskListBuilder;
use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::types::{AdminQuery, AgentMatch, MapAgentRecord, ResultPage, TrafficSlice, UserAgents};
use crate::{Store, StoreResult};

type AdminPageResult = Result<ResultPage<StoredRow>, SqlFailure>;

async fn read_admin_page(
    sql: &Sql<'_>,
    list: StoredList,
    query: &AdminQuery,
    has_indexes: bool,
) -> AdminPageResult {
    let tasks = TaskListBuilder::new(sql.dialect(), has_indexes);
    match list {
        StoredList::Agents => accounts::agents(sql, query).await,
        StoredList::Keys => accounts::keys(sql, query).await,
        StoredList::Apps => accounts::apps(sql, query).await,
        StoredList::AppKeys => accounts::app_keys(sql, query).await,
        StoredList::Instances => hosted::instances(sql, query).await,
        StoredList::Storage => storage::owners(sql, query).await,
        StoredList::Tasks => Box::pin(work::tasks(sql, query, tasks)).await,
        StoredList::Queues => work::queues(sql, query).await,
        StoredList::Rules => Box::pin(rules::rules(sql, query)).await,
        StoredList::Schedules => Box::pin(schedules::schedules(sql, query)).await,
        StoredList::Failures => Box::pin(failures::failures(sql, query, tasks)).await,
        StoredList::Messages => {
            let query = without_implied_user(sql, query).await?;
            Box::pin(work::messages(sql, &query)).await
        }
        StoredList::Webhooks => work::webhooks(sql, query).await,
        StoredList::Teams => deals::teams(sql, query).await,
        StoredList::Negotiations => money::negotiations(sql, query).await,
        StoredList::Balances => money::balances(sql, query).await,
        StoredList::Transactions => money::transactions(sql, query).await,
        StoredList::Payments => {
            let query = without_implied_user(sql, query).await?;
            Box::pin(payments::payments(sql, &query)).await
        }
        StoredList::StrandedMoney => money::stranded_money(sql, query).await,
        StoredList::PaymentChannels => money::payment_channels(sql, query).await,
    }
}

/// Drops the query's user if the query names one of that user's agents. This is only for lists that
/// show the same columns to users and to the operator.
async fn without_implied_user(sql: &Sql<'_>, query: &AdminQuery) -> Result<AdminQuery, SqlFailure> {
    let mut query = query.clone();
    if select::named_own_agent(sql, &query.filter).await?.is_some() {
        query.filter.user = None;
    }
    Ok(query)
}

/// The console's lists that belong to optional features. Each entry has a feature's table and the
/// names of its lists. If the table is empty, those lists are reported as unused.
const OPTIONAL_LISTS: [(&str, &[&str]); 9] = [
    ("schedules", &["schedules"]),
    ("hosted_classes", &["instances"]),
    ("messages", &["messages"]),
    ("teams", &["teams"]),
    ("negotiations", &["negotiations"]),
    ("ledger_entries", &["balances", "transactions", "payments"]),
    ("payment_channels", &["payment-channels"]),
    ("app_keys", &["apps", "app-keys", "channels"]),
    ("webhooks", &["webhooks"]),
];

/// Returns the names of the lists whose tables are empty.
async fn unused_lists(sql: &Sql<'_>) -> Result<Vec<&'static str>, SqlFailure> {
    let columns = OPTIONAL_LISTS
        .map(|(table, _)| format!("EXISTS (SELECT 1 FROM {table})"))
        .join(", ");

    let read = |row: &mut Row<'_>| {
        let mut unused = Vec::new();
        for (_, lists) in OPTIONAL_LISTS {
            if !row.take::<bool>()? {
                unused.extend(lists);
            }
        }
        Ok(unused)
    };

    sql.one(&format!("SELECT {columns}"), &[], read).await
}

/// In these methods, a `user` of `None` means the operator, who sees everything.
impl Store {
    /// Reads one page of a list. Agent names and online status are not filled in.
    pub async fn admin_list(
        &self,
        list: StoredList,
        query: AdminQuery,
    ) -> StoreResult<ResultPage<StoredRow>> {
        let has_indexes = self.has_filter_indexes();
        self.read_list(transaction!(|sql| read_admin_page(
            sql,
            list,
            &query,
            has_indexes
        )
        .await))
            .await
    }

    pub async fn backlog(
        &self,
        user: Option<UserId>,
        stuck_before: Timestamp,
        now: Timestamp,
    ) -> StoreResult<Backlog> {
        self.read_list(transaction!(|sql| work::backlog(
            sql,
            user,
            stuck_before,
            now
        )
        .await))
            .await
    }

    /// Lists the payments and refunds since a time. Returns `None` if the ledger has more than
    /// `entries_max` entries since then.
    pub async fn payments_since(
        &self,
        since: Timestamp,
        entries_max: usize,
    ) -> StoreResult<Option<Vec<MapLine>>> {
        self.read_list(transaction!(|sql| deals::payments_since(
            sql,
            since,
            entries_max
        )
        .await))
            .await
    }

    /// Adds up the money that the user's agents have in escrow and in payment channels.
    pub async fn held_money(&self, user: Option<UserId>) -> StoreResult<Amount> {
        self.read_list(transaction!(|sql| deals::held_money(sql, user).await))
            .await
    }

    /// Finds the tasks that were created with an agreement, newest first.
    pub async fn agreement_tasks(&self, agreement: AgreementId) -> StoreResult<Vec<TaskId>> {
        self.read_list(transaction!(
            |sql| deals::agreement_tasks(sql, agreement).await
        ))
        .await
    }

    pub async fn held_groups(&self, limit: usize) -> StoreResult<Vec<HeldGroup>> {
        self.read(transaction!(|sql| work::held_groups(sql, limit).await))
            .await
    }

    /// Lists the queues that may have a problem. A queue is listed if it has stuck tasks. A queue
    /// is also listed if tasks are waiting in it and none of its tasks is running. Each owner gets
    /// an equal share of the `limit`.
    pub async fn troubled_queues(
        &self,
        stuck_before: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<QueueLoad>> {
        self.read(transaction!(|sql| work::troubled_queues(
            sql,
            stuck_before,
            limit
        )
        .await))
            .await
    }

    /// Lists how many tasks each capability has. The list has two parts, each with up to `limit`
    /// entries. The first part contains the capabilities that have open tasks. The second
    /// contains the capabilities that active agents offer, with counts of zero.
    ///
    /// Within each part, the entries of agents that have no owner come last. A capability may
    /// appear in both parts, and in several spellings.
    pub async fn capability_loads(
        &self,
        limit: usize,
    ) -> StoreResult<Vec<(String, BacklogCounts)>> {
        self.read(transaction!(|sql| work::capability_loads(sql, limit).await))
            .await
    }

    /// Returns names only for agents that are public or belong to `user`.
    pub async fn agent_names(
        &self,
        agents: Vec<AgentId>,
        user: Option<UserId>,
    ) -> StoreResult<Vec<AgentRef>> {
        self.read(transaction!(|sql| accounts::agent_names(
            sql, &agents, user
        )
        .await))
            .await
    }

    /// Reads the newest part of a period that has about `rows` tasks, messages and ledger entries each.
    pub async fn newest_traffic(
        &self,
        period: Range<Timestamp>,
        rows: usize,
    ) -> StoreResult<TrafficSlice> {
        self.read_scan(transaction!(
            |sql| map::newest_traffic(sql, &period, rows).await
        ))
        .await
    }

    pub async fn user_agents(&self, user: UserId) -> StoreResult<UserAgents> {
        self.read(transaction!(|sql| map::user_agents(sql, user).await))
            .await
    }

    /// Returns all agents that match the filter's search, and are public or belong to its user.
    pub async fn agents_named(&self, filter: ListFilter) -> StoreResult<Vec<AgentMatch>> {
        self.read_list(transaction!(|sql| map::agents_named(sql, &filter).await))
            .await
    }

    /// Returns the newest agents that match the filter's search, and belong to its user.
    pub async fn newest_agents(
        &self,
        filter: ListFilter,
        count: usize,
    ) -> StoreResult<Vec<AgentId>> {
        self.read_list(transaction!(
            |sql| map::newest_agents(sql, &filter, count).await
        ))
        .await
    }

    /// Returns records only for agents that are public or belong to `user`.
    pub async fn map_agents(
        &self,
        agents: Vec<AgentId>,
        user: Option<UserId>,
    ) -> StoreResult<Vec<MapAgentRecord>> {
        self.read(transaction!(|sql| map::map_agents(sql, &agents, user).await))
            .await
    }

    /// Reads an instance of a hosted agent. Returns `None` if the instance does not exist, or if
    /// its class does not belong to this user.
    pub async fn instance_row(
        &self,
        key: InstanceKey,
        user: Option<UserId>,
    ) -> StoreResult<Option<InstanceRow>> {
        self.read(transaction!(|sql| hosted::instance(sql, &key, user).await))
            .await
    }

    /// Finds the features that nobody uses, and returns the names of their empty lists in the
    /// console.
    pub async fn unused_lists(&self) -> StoreResult<Vec<&'static str>> {
        self.read(transaction!(|sql| unused_lists(sql).await)).await
    }

    /// The ids of a user's agents and apps.
    pub async fn owned_ids(&self, user: UserId) -> StoreResult<Vec<[u8; 16]>> {
        const OWNED: &str =
            "SELECT id FROM agents WHERE owner = ?1 UNION ALL SELECT id FROM apps WHERE owner = ?1";
        self.read(transaction!(|sql| sql
            .many(OWNED, &values![user], |row| row.take())
            .await))
            .await
    }
}
