//! Stores rules. A rule applies to the tasks that have the tags in `rule.wanted`. It limits one or
//! more meters, such as `tokens` or the number of running tasks.
//!
//! Each limit has *limit counters* (the table `allowances`), one for each value of the rule's `per`
//! tag. For example, a rule with `per: customer` has one counter for each customer. Tasks that a
//! limit blocks are moved to a wait lane.
//!
//! A batch uses a cached copy of the rules. The check that the copy is current is part of a
//! statement that the batch runs anyway, so a task that matches no rule costs no extra statement. A
//! running task that counts against a limit has a row in `rule_claims`. That row is written when a
//! worker takes the task and deleted when the worker no longer holds it, each time in the same
//! transaction, so the count cannot drift.
//!
//! When a rate limit is exhausted, its counter stores the time at which to check the waiting tasks
//! again. When a rule changes, all of the owner's wait lanes are checked again immediately.
//! `node/store/src/conformance/rules.rs` tests this behaviour in a simulation that includes
//! crashes.

pub mod batch;
pub mod limit_counters;
pub mod open_tasks;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_platform::cache::Cache;
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::limit_counter::{LimitBound, LimitCounterId, LimitCounterState};
use muster_protocol::rules::open_tasks::{OPEN_TASKS_METER, counting_owner};
use muster_protocol::rules::rule::{Rule, RuleUse, RuleView};
use muster_protocol::rules::rulebook::{
    LimitCounterIds, RUNNING_TASKS_METER, RuleSet, Rulebook, as_seen_by_seller, limits_from_rule,
};
use muster_protocol::rules::warnings::SampledTask;
use muster_protocol::tasks::record::Task;
use parking_lot::Mutex;

use super::tasks::columns::{WITHOUT_INPUT, read_task};
use super::tasks::rules_version::VERSION;
use crate::damage::Damage;
use crate::sql::pages::capped_count_query;
use crate::sql::row::Cell;
use crate::sql::{
    ErasedOutput, ErasedTransaction, Row, Sql, SqlFailure, Transaction, TypedExecution, Value,
    transaction, values,
};
use crate::tables::webhooks;
use crate::types::COUNTED_MAX;
use crate::{Backend, Store, StoreError, StoreResult};

const RULES_MAX: usize = 100;
const SET_BYTES_MAX: usize = 1024 * 1024;
/// The name of the rule that replaces an owner's unreadable rules. It pauses all tasks.
const DAMAGED_RULE_NAME: &str = "damaged rules";

const SAMPLED_TASKS_MAX: usize = 100;
const SAMPLED_USAGE_ROWS_MAX: usize = 5_000;
const BLOCKING_COUNTERS_MAX: usize = 16_384;

/// This node's cached copy of the rules, and of whether any webhook exists.
pub struct RuleCache {
    rules: Mutex<Arc<Rulebook>>,
    has_webhooks: AtomicBool,
    /// The counters of usage limits that have recently blocked jobs. A queue
    /// transaction normally reads a usage counter without locking it. It does lock the counters in
    /// this set, because they are likely to block jobs again.
    blocking_counters: Cache<LimitCounterId, ()>,
}

impl Default for RuleCache {
    fn default() -> Self {
        Self {
            rules: Mutex::default(),
            has_webhooks: false.into(),
            blocking_counters: Cache::new(BLOCKING_COUNTERS_MAX),
        }
    }
}

impl RuleCache {
    pub fn get(&self) -> Arc<Rulebook> {
        self.rules.lock().clone()
    }

    /// Makes the next transaction read all rules. After a failover that lost a change, the cached
    /// version number may be given to other rules.
    pub fn forget(&self) {
        *self.rules.lock() = Arc::default();
    }

    pub fn has_webhooks(&self) -> bool {
        self.has_webhooks.load(Ordering::Relaxed)
    }

    fn is_blocking(&self, id: LimitCounterId) -> bool {
        self.blocking_counters.get(&id).is_some()
    }

    fn set_blocking(&self, id: LimitCounterId, is_blocking: bool) {
        if is_blocking {
            self.blocking_counters.insert(id, ());
        } else {
            self.blocking_counters.remove(&id);
        }
    }

    /// Updates the cache and returns the current rules. The rules then cannot change until the
    /// transaction ends.
    pub async fn refresh(&self, sql: &Sql<'_>) -> Result<Arc<Rulebook>, SqlFailure> {
        let query = format!(
            "SELECT {VERSION}, EXISTS ({})",
            webhooks::SELECT_ANY_WEBHOOK
        );
        let (version, has_webhooks) = sql
            .one(&query, &[], |row| Ok((row.take()?, row.take()?)))
            .await?;
        self.has_webhooks.store(has_webhooks, Ordering::Relaxed);

        if version == self.get().version {
            return Ok(self.get());
        }

        // Normally, only the rule sets that are newer than the cache are read. If the stored
        // version has gone down, all rules are read again. That happens when an owner is erased, or
        // after a failover to a standby that missed a change.
        let cached = self.get();
        let mut rules = if cached.version <= version {
            cached
        } else {
            Arc::default()
        };
        let query = "SELECT owner, document FROM rule_sets WHERE version > ?1";
        let changed_sets = sql
            .many(query, &values![rules.version], read_owner_and_rules)
            .await?;

        let rulebook = Arc::make_mut(&mut rules);
        rulebook.version = version;
        rulebook.rules_by_owner.extend(
            changed_sets
                .into_iter()
                .map(|(owner, set)| (owner, Arc::new(set))),
        );

        rulebook.rules_by_owner.retain(|_, set| !set.is_empty());
        *self.rules.lock() = rules.clone();
        Ok(rules)
    }
}

/// Parses an owner's rules. Tasks must not run without their limits, so corrupt rules pause all of
/// the owner's tasks.
fn parse_rule_set(cell: Cell<'_>) -> RuleSet {
    serde_json::from_slice(cell.bytes()).unwrap_or_else(|_| {
        Damage::somewhere_in("rule_sets").report();
        RuleSet::from([(DAMAGED_RULE_NAME.into(), Rule::pause(None))])
    })
}

pub fn read_owner_and_rules(row: &mut Row<'_>) -> Result<(UserId, RuleSet), SqlFailure> {
    Ok((row.take()?, parse_rule_set(row.cell()?)))
}

async fn rules_of_owner(sql: &Sql<'_>, owner: UserId) -> Result<RuleSet, SqlFailure> {
    let query = "SELECT owner, document FROM rule_sets WHERE owner = ?1";
    Ok(sql
        .optional(query, &values![owner], read_owner_and_rules)
        .await?
        .map(|(_, set)| set)
        .unwrap_or_default())
}

/// Adds or replaces one of an owner's rules, or deletes it if `rule` is `None`.
async fn save_rule_change(
    sql: &Sql<'_>,
    owner: UserId,
    name: &str,
    rule: Option<&Rule>,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    sql.lock("LOCK TABLE rule_sets IN EXCLUSIVE MODE", &[])
        .await?;

    let mut set = rules_of_owner(sql, owner).await?;
    let old_rule = set.remove(name);
    set.extend(rule.map(|rule| (name.to_owned(), rule.clone())));
    let document = Json::from_value(&set);
    if set.len() > RULES_MAX || document.as_bytes().len() > SET_BYTES_MAX {
        return Err(StoreError::LimitReached.into());
    }

    // A failover can lose the latest change, and that change's version must never be used again. So
    // the new version is at least the current time.
    let upsert = "INSERT INTO rule_sets (owner, version, document)
        VALUES (?1, greatest((SELECT coalesce(max(version), 0) + 1 FROM rule_sets), ?2), ?3)
        ON CONFLICT (owner) DO UPDATE SET version = excluded.version, document = excluded.document";
    sql.defer(upsert, &values![owner, now.unix_ms() * 1_000, document])
        .await?;

    if rule.is_none()
        && let Some(deleted) = &old_rule
    {
        for meter in deleted.meters().into_iter().chain([RUNNING_TASKS_METER]) {
            let [first, last] = LimitCounterIds::new(owner, name, deleted, meter).range();
            for table in ["allowances", "allowance_versions"] {
                sql.defer(
                    &format!("DELETE FROM {table} WHERE id BETWEEN ?1 AND ?2"),
                    &values![first, last],
                )
                .await?;
            }
        }
    }

    // If the rule now applies to a different set of running tasks, rebuild its rows in
    // `rule_claims`.
    let running_task_filter = |rule: &Rule| {
        rule.limits_running()
            .then(|| (rule.wanted.clone(), rule.per.clone()))
    };
    if old_rule.as_ref().and_then(running_task_filter) != rule.and_then(running_task_filter) {
        Box::pin(recount_claims(
            sql,
            owner,
            name,
            old_rule.as_ref(),
            rule,
            now,
        ))
        .await?;
    }

    Box::pin(open_tasks::recount(
        sql,
        owner,
        name,
        old_rule.as_ref(),
        rule,
    ))
    .await?;

    // The rules have changed, so all of the owner's blocked tasks must be checked again. Blocked
    // tasks wait in queues called wait lanes. Each lane points to a limit counter, and is checked
    // when that counter becomes due. So point all of the owner's lanes to one special counter, and
    // make that counter due now. The special counter's id is the owner's id.
    let attach_lanes = "UPDATE wait_lanes SET allowance = ?1 WHERE owner = ?1";
    if sql.execute(attach_lanes, &values![owner]).await? > 0 {
        let make_due = "INSERT INTO allowances (id, owner, due_at) VALUES (?1, ?1, ?2)
            ON CONFLICT (id) DO UPDATE SET due_at = excluded.due_at";
        sql.defer(make_due, &values![owner, now]).await?;
    }

    Ok(())
}

/// Rebuilds a changed rule's rows in `rule_claims` from the owner's running tasks.
async fn recount_claims(
    sql: &Sql<'_>,
    owner: UserId,
    name: &str,
    old_rule: Option<&Rule>,
    rule: Option<&Rule>,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    for affected_rule in old_rule.into_iter().chain(rule) {
        let range = LimitCounterIds::new(owner, name, affected_rule, RUNNING_TASKS_METER)
            .range()
            .map(Value::from);
        sql.defer(
            "DELETE FROM rule_claims WHERE allowance BETWEEN ?1 AND ?2",
            &range,
        )
        .await?;

        sql.defer(
            "UPDATE allowance_versions SET claims = NULL WHERE id BETWEEN ?1 AND ?2",
            &range,
        )
        .await?;
    }

    let Some(rule) = rule.filter(|rule| rule.limits_running()) else {
        return Ok(());
    };

    // The second part of the query finds the orders that the owner's workers are running.
    let claimed_query = format!(
        "SELECT {} FROM tasks WHERE id = ANY(ARRAY(SELECT id FROM work WHERE owner = ?1 AND phase = 'claimed'
            UNION SELECT id FROM work WHERE phase = 'claimed' AND id = ANY(ARRAY(SELECT id FROM tasks INDEXED BY tasks_by_provider_status
                WHERE provider = ANY(ARRAY(SELECT id FROM agents WHERE owner = ?1)) AND status = 'in_progress'))))",
        *WITHOUT_INPUT
    );
    let mut rows = Vec::new();
    for mut task in sql.many(&claimed_query, &values![owner], read_task).await? {
        if task.client_owner != Some(owner) {
            task = as_seen_by_seller(&task, owner);
        }
        let limits = limits_from_rule(name, rule, &task, now)
            .into_iter()
            .filter(|limit| matches!(limit.bound, LimitBound::Running(_)));
        rows.extend(limits.map(|limit| Vec::from(values![limit.counter_id, task.id])));
    }

    sql.defer_each(batch::INSERT_CLAIM, &rows).await
}

/// Returns a rule with its current usage. If `value` is given, only the usage for that value of the
/// rule's `per` tag is counted.
pub async fn view(
    sql: &Sql<'_>,
    owner: UserId,
    (name, rule): (String, Rule),
    value: Option<&str>,
    now: Timestamp,
) -> Result<RuleView, SqlFailure> {
    let has_single_counter = value.is_some() || rule.per.is_none();
    let count_blocked = capped_count_query(
        "work WHERE turn IS NOT NULL AND lane = ANY(ARRAY(SELECT lane FROM wait_lanes WHERE allowance BETWEEN ?1 AND ?2))",
    );
    let query = format!(
        "SELECT (SELECT count(*) FROM rule_claims WHERE allowance BETWEEN ?1 AND ?2), ({count_blocked}),
            (SELECT {} FROM allowances a WHERE id = ?1)",
        limit_counters::STATE
    );

    let read = |row: &mut Row<'_>| {
        Ok((
            row.take()?,
            row.take()?,
            limit_counters::read_state(row.cell()?),
        ))
    };

    let range_of = |meter: &str| {
        let ids = LimitCounterIds::new(owner, &name, &rule, meter);
        if has_single_counter {
            [ids.for_value(value); 2]
        } else {
            ids.range()
        }
    };

    let mut in_use = RuleUse::default();
    if rule.limits_open() {
        in_use.open = Some(open_tasks::count(sql, range_of(OPEN_TASKS_METER)).await?);
    }

    for meter in rule
        .meters()
        .into_iter()
        .chain(rule.limits_running().then_some(RUNNING_TASKS_METER))
    {
        let [first, last] = range_of(meter);
        let (running, blocked, state): (u64, u64, LimitCounterState) =
            sql.one(&query, &values![first, last], read).await?;
        in_use.held = (in_use.held + blocked).min(COUNTED_MAX);
        if meter == RUNNING_TASKS_METER {
            in_use.running = Some(running);
        } else if has_single_counter && let Some(period) = rule.period(now) {
            in_use
                .used
                .get_or_insert_default()
                .add(meter.to_owned(), state.window.total(period, now));
        }
    }

    Ok(RuleView {
        name,
        owner_id: owner,
        warnings: rule.warnings(),
        rule,
        in_use,
    })
}

/// Returns the owner's newest tasks, each with the meters that it has reported.
async fn recent_tasks(sql: &Sql<'_>, owner: UserId) -> Result<Vec<SampledTask>, SqlFailure> {
    let query = format!(
        "SELECT {} FROM tasks INDEXED BY tasks_by_client_owner WHERE client_owner = ?1
        ORDER BY client_owner DESC, id DESC LIMIT {SAMPLED_TASKS_MAX}",
        *WITHOUT_INPUT
    );
    let tasks = sql.many(&query, &values![owner], read_task).await?;

    let query = format!(
        "SELECT DISTINCT task, meter FROM (SELECT task, meter FROM task_usage WHERE task = ANY(?1) LIMIT {SAMPLED_USAGE_ROWS_MAX}) sampled"
    );
    let ids = [Value::ids(tasks.iter().map(|task| task.id))];
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let usage: Vec<(TaskId, String)> = sql.many(&query, &ids, read).await?;

    let with_meters = |task: Task| {
        let own_usage = usage.iter().filter(|(id, _)| *id == task.id);
        let meters = own_usage.map(|(_, meter)| meter.clone()).collect();
        SampledTask { task, meters }
    };
    Ok(tasks.into_iter().map(with_meters).collect())
}

impl Store {
    /// Like `write`, but for a transaction that creates `task` outside a batch. It enforces the
    /// rules' limits on open tasks.
    pub(crate) fn write_submission<T>(
        &self,
        task: Arc<Task>,
        create: Transaction<T>,
    ) -> TypedExecution<'_, T> {
        // No limit on open tasks can apply to this task.
        if counting_owner(&task).is_none() {
            return self.write(create);
        }
        TypedExecution::new(Box::pin(
            self.write_within_limits(task, Arc::new(create.statements)),
        ))
    }

    async fn write_within_limits(
        &self,
        task: Arc<Task>,
        create: Arc<ErasedTransaction>,
    ) -> StoreResult<ErasedOutput> {
        let attempt = |must_reload_rules: bool| -> Transaction<ErasedOutput> {
            let task = task.clone();
            let create = create.clone();
            let cache = self.rules.clone();
            transaction!(|sql| {
                let rules = if must_reload_rules {
                    Box::pin(cache.refresh(sql)).await?
                } else {
                    cache.get()
                };
                Box::pin(open_tasks::create_within_limits(
                    sql, &rules, &task, &create,
                ))
                .await
            })
        };

        match self.write(attempt(false)).await {
            Err(StoreError::Conflict) => self.write(attempt(true)).await,
            result => result,
        }
    }
}

impl Store {
    pub async fn rules(&self, owner: UserId) -> StoreResult<RuleSet> {
        self.read(transaction!(|sql| rules_of_owner(sql, owner).await))
            .await
    }

    /// Sets a rule, or deletes it if `rule` is `None`. Tasks that are already running are counted
    /// against the new rule, and the owner's waiting tasks are checked again. Fails with
    /// `LimitReached` if the owner's rules would be too many or too large.
    pub async fn change_rule(
        &self,
        owner: UserId,
        name: String,
        rule: Option<Rule>,
        now: Timestamp,
    ) -> StoreResult<()> {
        let run = || -> Transaction<()> {
            let name = name.clone();
            let rule = rule.clone();
            transaction!(|sql| save_rule_change(sql, owner, &name, rule.as_ref(), now).await)
        };
        let Backend::Postgres(database) = &self.database else {
            return self.write(run()).await;
        };

        // While a rule change waits for its table lock, all batches (queue transactions) wait
        // behind it. The rule change must time out before the batches do, so it gets half of the
        // usual lock timeout.
        let lock_wait = database.contention.lock_wait / 2;
        let statements = |_| run().statements;
        TypedExecution::new(Box::pin(database.contention.write_retrying_locks(
            &database.pool,
            lock_wait,
            now,
            &statements,
        )))
        .await
    }

    /// Returns a sample of the owner's newest tasks, against which the spelling of rules is checked.
    pub async fn recent_tasks(&self, owner: UserId) -> StoreResult<Vec<SampledTask>> {
        self.read_scan(transaction!(|sql| recent_tasks(sql, owner).await))
            .await
    }

    /// Returns the rules of all owners.
    pub async fn rulebook(&self) -> StoreResult<Arc<Rulebook>> {
        let cache = self.rules.clone();
        self.read(transaction!(|sql| cache.refresh(sql).await))
            .await
    }

    /// Returns a rule with its current usage. A rule with a `per` tag has a separate limit for each
    /// value of that tag, such as each customer. Pass `value` to get the usage for one value
    /// instead of the total.
    pub async fn rule_view(
        &self,
        owner: UserId,
        rule: (String, Rule),
        value: Option<String>,
        now: Timestamp,
    ) -> StoreResult<RuleView> {
        self.read(transaction!(|sql| view(
            sql,
            owner,
            rule.clone(),
            value.as_deref(),
            now
        )
        .await))
            .await
    }
}
