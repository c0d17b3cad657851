//! Owners' rules. Batches use a copy in memory, and check its version in a statement that they run
//! anyway.
//!
//! A task that matches no rule therefore costs no statement. A claim under a rule is a row in
//! `rule_claims` that is written and deleted together with the claim, so there is no counter that
//! could leak.
//!
//! When a rate limit is exhausted, the allowance stores the time at which to check its waiting
//! tasks again. When a rule changes, all of the owner's wait lanes are attached to one allowance
//! that is due, so that batches check each lane again. `node/store/src/conformance/rules.rs`
//! simulates this with crashes.

pub mod allowances;
pub mod batch;
pub mod open;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use muster_actors::ports::store::{COUNTED_MAX, RuleStore, StoreError, StoreResult};
use muster_actors::runtime::cache::Cache;
use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::allowance::{AllowanceId, AllowanceState, Bound};
use muster_protocol::rules::open::{OPEN, counting_owner};
use muster_protocol::rules::rule::{Rule, RuleUse, RuleView};
use muster_protocol::rules::rulebook::{AllowanceIds, RUNNING, RuleSet, Rulebook, needs_of};
use muster_protocol::tasks::record::Task;
use parking_lot::Mutex;

use super::tasks::columns::{WITHOUT_INPUT, read_task};
use super::tasks::rules_version::VERSION;
use crate::damage::Damage;
use crate::sql::pages::counting;
use crate::sql::row::Cell;
use crate::sql::{
    Failure, Output, Row, Sql, Statements, Transaction, Typed, Value, transaction, values,
};
use crate::tables::webhooks;
use crate::{Database, SqlStore};

const RULES_MAX: usize = 100;
const SET_BYTES_MAX: usize = 1024 * 1024;
/// The name of the pause that stands for rules which cannot be read.
const DAMAGED: &str = "damaged rules";

const HOLDING_MAX: usize = 16_384;

/// What this node has last read of the rules and the webhooks.
pub struct RuleCache {
    rules: Mutex<Arc<Rulebook>>,
    has_webhooks: AtomicBool,
    /// The allowances for meters that have held jobs back. A batch locks these together with its
    /// others.
    holding: Cache<AllowanceId, ()>,
}

impl Default for RuleCache {
    fn default() -> Self {
        Self {
            rules: Mutex::default(),
            has_webhooks: false.into(),
            holding: Cache::new(HOLDING_MAX),
        }
    }
}

impl RuleCache {
    pub fn get(&self) -> Arc<Rulebook> {
        self.rules.lock().clone()
    }

    pub fn has_webhooks(&self) -> bool {
        self.has_webhooks.load(Ordering::Relaxed)
    }

    fn holds_jobs(&self, id: AllowanceId) -> bool {
        self.holding.get(&id).is_some()
    }

    fn set_holds_jobs(&self, id: AllowanceId, holds_jobs: bool) {
        if holds_jobs {
            self.holding.insert(id, ());
        } else {
            self.holding.remove(&id);
        }
    }

    /// Reads what has changed. The rules then stay as they are until the transaction ends.
    pub async fn refresh(&self, sql: &Sql<'_>) -> Result<Arc<Rulebook>, Failure> {
        let query = format!("SELECT {VERSION}, EXISTS ({})", webhooks::ANY);
        let (version, has_webhooks) = sql
            .one(&query, &[], |row| Ok((row.take()?, row.take()?)))
            .await?;
        self.has_webhooks.store(has_webhooks, Ordering::Relaxed);
        if version == self.get().version {
            return Ok(self.get());
        }

        // The version falls when an owner is erased, or a standby takes over that lacks a change.
        let mut rules = Some(self.get())
            .filter(|known| known.version <= version)
            .unwrap_or_default();
        let changed = "SELECT owner, document FROM rule_sets WHERE version > ?1";
        let changed = sql
            .many(changed, &values![rules.version], read_owned_set)
            .await?;
        let book = Arc::make_mut(&mut rules);
        book.version = version;
        book.sets.extend(
            changed
                .into_iter()
                .map(|(owner, set)| (owner, Arc::new(set))),
        );

        book.sets.retain(|_, set| !set.is_empty());
        *self.rules.lock() = rules.clone();
        Ok(rules)
    }
}

/// Tasks must not run without their rules, so damaged rules pause all of their owner's tasks.
fn read_set(cell: Cell<'_>) -> RuleSet {
    serde_json::from_slice(cell.bytes()).unwrap_or_else(|_| {
        Damage::somewhere_in("rule_sets").report();
        RuleSet::from([(DAMAGED.into(), Rule::pause(None))])
    })
}

pub fn read_owned_set(row: &mut Row<'_>) -> Result<(UserId, RuleSet), Failure> {
    Ok((row.take()?, read_set(row.cell()?)))
}

async fn set_of(sql: &Sql<'_>, owner: UserId) -> Result<RuleSet, Failure> {
    let query = "SELECT owner, document FROM rule_sets WHERE owner = ?1";
    Ok(sql
        .optional(query, &values![owner], read_owned_set)
        .await?
        .map(|(_, set)| set)
        .unwrap_or_default())
}

async fn change(
    sql: &Sql<'_>,
    owner: UserId,
    name: &str,
    rule: Option<&Rule>,
    now: Timestamp,
) -> Result<(), Failure> {
    sql.lock("LOCK TABLE rule_sets IN EXCLUSIVE MODE", &[])
        .await?;
    let mut set = set_of(sql, owner).await?;
    let before = set.remove(name);
    set.extend(rule.map(|rule| (name.to_owned(), rule.clone())));
    let document = Json::of(&set);
    if set.len() > RULES_MAX || document.as_bytes().len() > SET_BYTES_MAX {
        return Err(StoreError::LimitReached.into());
    }

    // By the time too, so that a version which was lost does not come again.
    let upsert = "INSERT INTO rule_sets (owner, version, document)
        VALUES (?1, greatest((SELECT coalesce(max(version), 0) + 1 FROM rule_sets), ?2), ?3)
        ON CONFLICT (owner) DO UPDATE SET version = excluded.version, document = excluded.document";
    sql.defer(upsert, &values![owner, now.unix_ms() * 1_000, document])
        .await?;
    if let Some(deleted) = before.as_ref().filter(|_| rule.is_none()) {
        for meter in deleted.meters().into_iter().chain([RUNNING]) {
            let [first, last] = AllowanceIds::of(owner, name, deleted, meter).range();
            for table in ["allowances", "allowance_versions"] {
                sql.defer(
                    &format!("DELETE FROM {table} WHERE id BETWEEN ?1 AND ?2"),
                    &values![first, last],
                )
                .await?;
            }
        }
    }

    let counted = |rule: &Rule| {
        rule.limits_running()
            .then(|| (rule.wanted.clone(), rule.per.clone()))
    };
    if before.as_ref().and_then(counted) != rule.and_then(counted) {
        Box::pin(recount_claims(sql, owner, name, before.as_ref(), rule, now)).await?;
    }

    Box::pin(open::recount(sql, owner, name, before.as_ref(), rule)).await?;
    if sql
        .execute(
            "UPDATE wait_lanes SET allowance = ?1 WHERE owner = ?1",
            &values![owner],
        )
        .await?
        > 0
    {
        let state = Json::of(&AllowanceState::default());
        let make_due = "INSERT INTO allowances (id, owner, due_at, state) VALUES (?1, ?1, ?2, ?3)
            ON CONFLICT (id) DO UPDATE SET due_at = excluded.due_at";
        sql.defer(make_due, &values![owner, now, state]).await?;
    }

    Ok(())
}

async fn recount_claims(
    sql: &Sql<'_>,
    owner: UserId,
    name: &str,
    before: Option<&Rule>,
    rule: Option<&Rule>,
    now: Timestamp,
) -> Result<(), Failure> {
    for counted in before.into_iter().chain(rule) {
        let range = AllowanceIds::of(owner, name, counted, RUNNING)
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

    let claimed = format!(
        "SELECT {} FROM tasks WHERE id = ANY(ARRAY(SELECT id FROM work WHERE owner = ?1 AND phase = 'claimed'))",
        *WITHOUT_INPUT
    );
    let mut rows = Vec::new();
    for task in sql.many(&claimed, &values![owner], read_task).await? {
        let needs = needs_of(name, rule, &task, now)
            .into_iter()
            .filter(|need| matches!(need.bound, Bound::Running(_)));
        rows.extend(needs.map(|need| Vec::from(values![need.allowance, task.id])));
    }

    sql.defer_each(batch::INSERT_CLAIM, &rows).await
}

/// A rule with what is used of it: by one `value` of its tag, or by all.
pub async fn view(
    sql: &Sql<'_>,
    owner: UserId,
    (name, rule): (String, Rule),
    value: Option<&str>,
    now: Timestamp,
) -> Result<RuleView, Failure> {
    let is_single = value.is_some() || rule.per.is_none();
    let held = counting(
        "work WHERE turn IS NOT NULL AND lane = ANY(ARRAY(SELECT lane FROM wait_lanes WHERE allowance BETWEEN ?1 AND ?2))",
    );
    let query = format!(
        "SELECT (SELECT count(*) FROM rule_claims WHERE allowance BETWEEN ?1 AND ?2), ({held}),
            (SELECT {} FROM allowances a WHERE id = ?1)",
        allowances::STATE
    );

    let read = |row: &mut Row<'_>| {
        Ok((
            row.take()?,
            row.take()?,
            allowances::read_state(row.cell()?),
        ))
    };

    let range_of = |meter: &str| {
        let ids = AllowanceIds::of(owner, &name, &rule, meter);
        if is_single {
            [ids.for_value(value); 2]
        } else {
            ids.range()
        }
    };

    let mut in_use = RuleUse::default();
    if rule.limits_open() {
        in_use.open = Some(open::count(sql, range_of(OPEN)).await?);
    }

    for meter in rule
        .meters()
        .into_iter()
        .chain(rule.limits_running().then_some(RUNNING))
    {
        let [first, last] = range_of(meter);
        let (running, held, state): (u64, u64, AllowanceState) =
            sql.one(&query, &values![first, last], read).await?;
        in_use.held = (in_use.held + held).min(COUNTED_MAX);
        if meter == RUNNING {
            in_use.running = Some(running);
        } else if let Some(period) = rule.period(now).filter(|_| is_single) {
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

impl SqlStore {
    /// Like `write`, for a transaction that creates `task` outside a batch. It enforces the limits
    /// on open tasks.
    pub(crate) fn write_submission<T>(
        &self,
        task: Arc<Task>,
        create: Transaction<T>,
    ) -> Typed<'_, T> {
        if counting_owner(&task).is_none() {
            return self.write(create);
        }
        Typed::new(Box::pin(
            self.write_within_limits(task, Arc::new(create.statements)),
        ))
    }

    async fn write_within_limits(
        &self,
        task: Arc<Task>,
        create: Arc<Statements>,
    ) -> StoreResult<Output> {
        let attempt = |has_stale_rules: bool| -> Transaction<Output> {
            let task = task.clone();
            let create = create.clone();
            let cache = self.rules.clone();
            transaction!(|sql| {
                let rules = if has_stale_rules {
                    Box::pin(cache.refresh(sql)).await?
                } else {
                    cache.get()
                };
                Box::pin(open::create_within_limits(sql, &rules, &task, &create)).await
            })
        };

        match self.write(attempt(false)).await {
            Err(StoreError::Conflict) => self.write(attempt(true)).await,
            result => result,
        }
    }
}

#[async_trait]
impl RuleStore for SqlStore {
    async fn rules(&self, owner: UserId) -> StoreResult<RuleSet> {
        self.read(transaction!(|sql| set_of(sql, owner).await))
            .await
    }

    async fn change_rule(
        &self,
        owner: UserId,
        name: String,
        rule: Option<Rule>,
        now: Timestamp,
    ) -> StoreResult<()> {
        let run = || -> Transaction<()> {
            let name = name.clone();
            let rule = rule.clone();
            transaction!(|sql| change(sql, owner, &name, rule.as_ref(), now).await)
        };
        let Database::Postgres(database) = &self.database else {
            return self.write(run()).await;
        };

        // All batches queue behind a change that waits for its lock, so it gives up before they
        // would.
        let lock_wait = database.contention.lock_wait / 2;
        let statements = |_| run().statements;
        Typed::new(Box::pin(database.contention.write_in_turns(
            &database.pool,
            lock_wait,
            now,
            &statements,
        )))
        .await
    }

    async fn rule_view(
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
