//! The ledger's part in an erasure. Money that is not settled prevents the erasure. The ledger's
//! entries remain, but the text that users wrote into them is removed.

use muster_protocol::base::ids::{LedgerEntryId, TaskId};
use muster_protocol::tasks::refunds::open_dispute_tag_id;

use super::selection::{selection_condition, with_erased_tree};
use super::{ROWS_MAX, id_list_parameter};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::idempotency;
use crate::tables::tasks::selection::is_disputed;
use crate::types::{AccountId, LISTED_RECORDS_MAX, TaskSelection, UnsettledFunds};

/// Returns the money that keeps these accounts from being erased, or `None` if there is none. It
/// can be in a balance, in escrow, or in a payment channel that is not closed yet.
pub async fn find_unsettled_money(
    sql: &Sql<'_>,
    accounts: &[AccountId],
) -> Result<Option<UnsettledFunds>, SqlFailure> {
    let values = values![Value::Ids(accounts.to_vec()), LISTED_RECORDS_MAX];
    let balances = "SELECT account, balance FROM ledger_accounts WHERE kind IN ('agent', 'user') AND account = ANY(?1) AND balance > 0 LIMIT ?2";
    let escrow = "SELECT account, balance FROM ledger_accounts INDEXED BY ledger_accounts_by_holder
        WHERE holder = ANY(?1) AND balance > 0 AND kind = 'escrow' LIMIT ?2";
    // The search starts from the money that is held now, because a seller's history may be long.
    let awaited_payments = "SELECT account, balance FROM ledger_accounts INDEXED BY ledger_accounts_by_holder
        WHERE holder IS NOT NULL AND balance > 0 AND kind = 'escrow'
        AND (SELECT t.provider FROM tasks t WHERE t.id = ledger_accounts.account AND t.ended_at IS NOT NULL) = ANY(?1)
        LIMIT ?2";
    let channels = "SELECT id FROM payment_channels WHERE (agent_a = ANY(?1) OR agent_b = ANY(?1))
        AND status IN ('pending', 'open', 'disputed') LIMIT ?2";

    let unsettled = UnsettledFunds {
        balances: sql
            .many(balances, &values, |row| Ok((row.take()?, row.take()?)))
            .await?
            .into_iter()
            .collect(),
        escrow: sql
            .many(escrow, &values, |row| Ok((row.take()?, row.take()?)))
            .await?
            .into_iter()
            .collect(),
        awaited_payments: sql
            .many(awaited_payments, &values, |row| {
                Ok((row.take()?, row.take()?))
            })
            .await?
            .into_iter()
            .collect(),
        payment_channels: sql.many(channels, &values, |row| row.take()).await?,
    };

    if unsettled == UnsettledFunds::default() {
        return Ok(None);
    }
    Ok(Some(unsettled))
}

/// Returns some of the disputed tasks that erasing the selection would delete.
pub async fn find_disputed_tasks(
    sql: &Sql<'_>,
    selection: &TaskSelection,
) -> Result<Vec<TaskId>, SqlFailure> {
    let (condition, mut values) = selection_condition(selection);
    values.extend(values![open_dispute_tag_id()]);
    let disputed = is_disputed("tree", &format!("?{}", values.len()));

    let query = format!(
        "{} SELECT id FROM tree WHERE escrow = 'held' AND {disputed} LIMIT {LISTED_RECORDS_MAX}",
        with_erased_tree(condition)
    );
    sql.many(&query, &values, |row| row.take()).await
}

/// Returns some of the tasks that erasing the selection would delete, and that have ended with their
/// price still in escrow.
pub async fn find_tasks_in_review(
    sql: &Sql<'_>,
    selection: &TaskSelection,
) -> Result<Vec<TaskId>, SqlFailure> {
    let (condition, values) = selection_condition(selection);
    let query = format!(
        "{} SELECT id FROM tree WHERE escrow = 'held' AND ended_at IS NOT NULL LIMIT {LISTED_RECORDS_MAX}",
        with_erased_tree(condition)
    );
    sql.many(&query, &values, |row| row.take()).await
}

/// Returns the next page of the ids of an account's ledger entries.
pub async fn entries_after(
    sql: &Sql<'_>,
    account: AccountId,
    after: [u8; 16],
) -> Result<Vec<LedgerEntryId>, SqlFailure> {
    // A posting is the change that one entry makes to one account. The column `side` is part of an
    // account's key, and is 0 for the accounts of agents and users.
    let query = "SELECT entry FROM ledger_postings
        WHERE kind = (SELECT kind FROM ledger_accounts WHERE kind IN ('agent', 'user') AND account = ?1)
        AND account = ?1 AND side = 0 AND entry > ?2 ORDER BY entry LIMIT ?3";
    sql.many(query, &values![account, after, ROWS_MAX], |row| row.take())
        .await
}

/// Removes the user-supplied `reference` from the credits, debits, transfers and rewards among
/// these entries. The column `operation` repeats the reference, so it is replaced too. Entries of
/// other kinds are left alone, because they refer to a task or a payment channel.
pub async fn erase_references(sql: &Sql<'_>, entries: &[LedgerEntryId]) -> Result<(), SqlFailure> {
    let query = "SELECT id FROM ledger_entries WHERE id = ANY(?1) AND kind IN ('credit', 'debit', 'transfer', 'reward')";
    let entry_ids = sql
        .many(query, &id_list_parameter(entries), |row: &mut Row<'_>| {
            row.take::<LedgerEntryId>()
        })
        .await?;

    let rows: Vec<_> = entry_ids
        .iter()
        .map(|id| Vec::from(values![*id, format!("erased:{id}")]))
        .collect();
    sql.execute_for_each(
        "UPDATE ledger_entries SET operation = ?2, reference = NULL WHERE id IN (?1)",
        &rows,
    )
    .await?;

    sql.execute(
        "DELETE FROM deliveries WHERE subject = ANY(?1)",
        &id_list_parameter(&entry_ids),
    )
    .await?;

    let subjects: Vec<_> = entry_ids.iter().map(|id| *id.as_bytes()).collect();
    idempotency::erase_responses(sql, &subjects, usize::MAX)
        .await
        .map(drop)
}
