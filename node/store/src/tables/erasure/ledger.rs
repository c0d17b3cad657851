//! The money of accounts that are erased. The ledger keeps its entries, without the text that users
//! gave them.

use muster_actors::ports::store::erasure::{AccountId, NAMED_MAX, Unsettled};
use muster_protocol::base::ids::LedgerEntryId;

use super::{ROWS_MAX, list};
use crate::sql::{Failure, Row, Sql, Value, values};
use crate::tables::idempotency;

pub async fn unsettled(
    sql: &Sql<'_>,
    accounts: &[AccountId],
) -> Result<Option<Unsettled>, Failure> {
    let values = values![Value::Ids(accounts.to_vec()), NAMED_MAX];
    let balances = "SELECT account, balance FROM ledger_accounts WHERE kind IN ('agent', 'user') AND account = ANY(?1) AND balance > 0 LIMIT ?2";
    let escrow = "SELECT account, balance FROM ledger_accounts INDEXED BY ledger_accounts_by_holder
        WHERE holder = ANY(?1) AND balance > 0 AND kind = 'escrow' LIMIT ?2";
    let channels = "SELECT id FROM payment_channels WHERE (agent_a = ANY(?1) OR agent_b = ANY(?1))
        AND status IN ('pending', 'open', 'disputed') LIMIT ?2";
    let unsettled = Unsettled {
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
        payment_channels: sql.many(channels, &values, |row| row.take()).await?,
    };
    Ok(Some(unsettled).filter(|unsettled| *unsettled != Unsettled::default()))
}

pub async fn entries_after(
    sql: &Sql<'_>,
    account: AccountId,
    after: [u8; 16],
) -> Result<Vec<LedgerEntryId>, Failure> {
    let entries = "SELECT entry FROM ledger_postings
        WHERE kind = (SELECT kind FROM ledger_accounts WHERE kind IN ('agent', 'user') AND account = ?1)
        AND account = ?1 AND side = 0 AND entry > ?2 ORDER BY entry LIMIT ?3";
    sql.many(entries, &values![account, after, ROWS_MAX], |row| {
        row.take()
    })
    .await
}

/// An operation's name repeats its reference. Entries of other kinds are named after a task or a
/// channel.
pub async fn erase_references(sql: &Sql<'_>, entries: &[LedgerEntryId]) -> Result<(), Failure> {
    let named = "SELECT id FROM ledger_entries WHERE id = ANY(?1) AND kind IN ('credit', 'debit', 'transfer', 'reward')";
    let named = sql
        .many(named, &list(entries), |row: &mut Row<'_>| {
            row.take::<LedgerEntryId>()
        })
        .await?;
    let rows: Vec<_> = named
        .iter()
        .map(|id| Vec::from(values![*id, format!("erased:{id}")]))
        .collect();
    sql.each(
        "UPDATE ledger_entries SET operation = ?2, reference = NULL WHERE id IN (?1)",
        &rows,
    )
    .await?;

    sql.execute(
        "DELETE FROM deliveries WHERE subject = ANY(?1)",
        &list(&named),
    )
    .await?;
    let subjects: Vec<_> = named.iter().map(|id| *id.as_bytes()).collect();
    idempotency::erase_responses(sql, &subjects, usize::MAX)
        .await
        .map(drop)
}
