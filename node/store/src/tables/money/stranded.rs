//! Finds and releases *stranded* money, which is money that nothing will ever move. See
//! [`muster_protocol::money::ledger::stranded`].

use muster_protocol::base::amount::Amount;
use muster_protocol::money::ledger::stranded::StrandedRelease;
use muster_protocol::money::ledger::{LedgerAccount, LedgerEntry};

use crate::StoreError;
use crate::sql::row::damaged_row_error;
use crate::sql::{Row, Sql, SqlFailure, values};

/// The ledger's accounts under the alias `l`. The index contains only accounts that have money, so
/// a search does not grow with the number of tasks that were ever paid.
pub const ACCOUNTS_WITH_MONEY: &str = "ledger_accounts l INDEXED BY ledger_accounts_by_holder";

/// The condition that the account `l` has stranded money. The agent with the DID `nobody` is only a
/// placeholder for erased agents, so nobody can spend its balance.
pub const IS_STRANDED: &str = "l.balance > 0 AND CASE l.kind
    WHEN 'escrow' THEN (SELECT 1 FROM tasks t WHERE t.id = l.account AND t.escrow = 'held')
    WHEN 'channel' THEN (SELECT 1 FROM payment_channels p WHERE p.id = l.account AND p.status IN ('pending', 'open', 'disputed'))
    WHEN 'agent' THEN (SELECT 1 FROM agents a WHERE a.id = l.account AND a.did <> 'nobody')
    WHEN 'user' THEN (SELECT 1 FROM users u WHERE u.id = l.account)
    ELSE 1 END IS NULL";

pub async fn exists(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    let query = format!("SELECT 1 FROM {ACCOUNTS_WITH_MONEY} WHERE {IS_STRANDED} LIMIT 1");
    sql.exists(&query, &[]).await
}

/// Builds the entry that releases the money, and deletes the queue entry that a deleted task may
/// have left behind. The caller must post the entry in the same transaction.
pub async fn prepare_release(
    sql: &Sql<'_>,
    release: &StrandedRelease,
) -> Result<LedgerEntry, SqlFailure> {
    let query = format!(
        "SELECT l.kind, l.account, l.side, l.holder, l.balance FROM ledger_accounts l
        WHERE l.kind IN ('escrow', 'channel', 'agent', 'user') AND l.account = ?1 AND {IS_STRANDED}"
    );
    let read = |row: &mut Row<'_>| {
        let kind: String = row.take()?;
        let account = LedgerAccount::from_key(&kind, row.take()?, row.take()?, row.take()?);
        let balance: Amount = row.take()?;
        Ok((account.ok_or_else(damaged_row_error)?, balance))
    };
    let accounts = sql.many(&query, &values![release.id], read).await?;
    let entry = release
        .entry(&accounts)
        .map_err(|refusal| StoreError::Refused(Box::new(refusal)))?;

    let delete_queue_entry = "DELETE FROM work WHERE id = ?1 AND phase = 'in_review'
        AND NOT EXISTS (SELECT 1 FROM tasks WHERE id = ?1)";
    sql.execute(delete_queue_entry, &values![release.id])
        .await?;
    Ok(entry)
}
