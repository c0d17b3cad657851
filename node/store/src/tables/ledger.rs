//! The ledger. Entries are posted in the transaction of the change they belong to, and a constraint
//! refuses a second entry for the same operation.
//!
//! Every movement goes through `post`, which also queues its webhooks, so none can be missed.
//! Without webhooks that costs one lookup.
//!
//! To avoid deadlocks, accounts are locked last and in key order. Only webhooks are locked after
//! them, and no holder of a webhook's lock asks for an account.

use std::collections::BTreeMap;

use async_trait::async_trait;
use muster_actors::ports::store::{LedgerStore, Page, PageRequest, StoreError, StoreResult};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::AgentId;
use muster_protocol::money::ledger::{
    Account, Audit, Balance, Delta, Entry, EntryKind, Posting, Totals, Unpostable,
};
use muster_protocol::webhooks::WebhookEvent;

use super::webhooks;
use crate::SqlStore;
use crate::sql::pages::{before, counting, page, page_rows};
use crate::sql::row::broken;
use crate::sql::{Dialect, Failure, Row, Sql, Writes, transaction, values};

/// Posts an entry and queues its webhook events. A repeated operation fails with
/// [`StoreError::AlreadyExists`].
pub async fn post(sql: &Sql<'_>, entry: &Entry) -> Result<(), Failure> {
    Box::pin(post_all(sql, &[entry])).await
}

/// Like [`post`] for several entries, in the same number of statements.
pub async fn post_all(sql: &Sql<'_>, entries: &[&Entry]) -> Result<(), Failure> {
    if let Some(entry) = entries.iter().find(|entry| !entry.is_balanced()) {
        // An unbalanced entry is a bug; move no money.
        return Err(StoreError::Unavailable(format!(
            "the debits and credits of the ledger entry {} do not balance",
            entry.operation
        ))
        .into());
    }

    if entries.is_empty() {
        return Ok(());
    }

    let mut rows = Vec::new();
    let mut accounts = Accounts::new();
    for entry in entries {
        rows.push(Vec::from(values![
            entry.id,
            entry.kind.as_str(),
            &entry.operation,
            entry.reference.as_ref(),
            entry.at
        ]));

        for Posting { account, .. } in &entry.postings {
            accounts.insert(
                account.key(),
                AccountRow {
                    holder: account.holder(),
                    balance: 0,
                    is_funded: false,
                },
            );
        }
    }

    let insert = "INSERT INTO ledger_entries (id, kind, operation, reference, at) VALUES (?1, ?2, ?3, ?4, ?5)";
    sql.defer_each(insert, &rows).await?;
    lock_balances(sql, &mut accounts).await?;
    let mut postings = Vec::new();
    for entry in entries {
        for posting in &entry.postings {
            let (kind, account, side) = posting.account.key();
            let AccountRow {
                balance, is_funded, ..
            } = accounts
                .get_mut(&(kind, account, side))
                .ok_or_else(broken)?;
            *balance = posting.after(*balance).map_err(|problem| match problem {
                Unpostable::Short(available) => StoreError::InsufficientBalance(available),
                Unpostable::Overflow => StoreError::LimitReached,
            })?;

            *is_funded |= entry.kind.funds() && posting.delta.0 > 0;
            postings.push(Vec::from(values![
                kind,
                account,
                side,
                entry.id,
                posting.delta.0
            ]));
        }
    }

    // On PostgreSQL all rows exist by now. But a multi-row UPDATE is a join, and a plan cached
    // while the table was small would scan all of it.
    let set = "INSERT INTO ledger_accounts (kind, account, side, holder, balance, funded) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
        ON CONFLICT (kind, account, side) DO UPDATE SET balance = excluded.balance, funded = ledger_accounts.funded OR excluded.funded";
    let balances = accounts.into_iter().map(|((kind, account, side), row)| {
        Vec::from(values![
            kind,
            account,
            side,
            row.holder,
            row.balance,
            row.is_funded
        ])
    });

    let insert = "INSERT INTO ledger_postings (kind, account, side, entry, delta) VALUES (?1, ?2, ?3, ?4, ?5)";
    let mut writes = Writes::default();
    writes.add(set, balances);
    writes.add(insert, postings);
    writes.run(sql).await?;
    if !entries
        .iter()
        .any(|entry| WebhookEvent::tells_of(entry.kind))
    {
        return Ok(());
    }

    let told = || {
        entries
            .iter()
            .filter(|entry| WebhookEvent::tells_of(entry.kind))
            .filter_map(|entry| WebhookEvent::of_entry(entry))
            .collect()
    };
    webhooks::queue_all(sql, told).await
}

struct AccountRow {
    holder: Option<AgentId>,
    balance: i64,
    is_funded: bool,
}

type Accounts<'a> = BTreeMap<(&'a str, [u8; 16], i16), AccountRow>;

/// Locks the accounts in key order, and reads their balances.
async fn lock_balances(sql: &Sql<'_>, accounts: &mut Accounts<'_>) -> Result<(), Failure> {
    // SQLite has only one writer, so it needs no lock.
    if sql.dialect() == Dialect::Sqlite {
        let query =
            "SELECT balance FROM ledger_accounts WHERE kind = ?1 AND account = ?2 AND side = ?3";
        for (&(kind, account, side), row) in accounts {
            row.balance = sql
                .optional(query, &values![kind, account, side], |row| row.take())
                .await?
                .unwrap_or(0);
        }
        return Ok(());
    }

    // A missing account must be created before it can be locked.
    let lock = "INSERT INTO ledger_accounts (kind, account, side, holder, balance) VALUES (?1, ?2, ?3, ?4, 0)
        ON CONFLICT (kind, account, side) DO UPDATE SET balance = ledger_accounts.balance RETURNING kind, account, side, balance";
    let mut keys = Vec::new();
    for (&(kind, account, side), row) in &*accounts {
        keys.push(Vec::from(values![kind, account, side, row.holder]));
    }

    let read = |row: &mut Row<'_>| Ok(((row.take()?, row.take()?, row.take()?), row.take()?));
    let balances: BTreeMap<(String, [u8; 16], i16), i64> = sql
        .each_returning(lock, &keys, read)
        .await?
        .into_iter()
        .collect();

    for (&(kind, account, side), row) in accounts {
        row.balance = *balances
            .get(&(kind.to_owned(), account, side))
            .ok_or_else(broken)?;
    }
    Ok(())
}

/// The entry of an operation.
pub async fn entry(sql: &Sql<'_>, operation: &str) -> Result<Entry, Failure> {
    let found = sql
        .one(
            &format!("{ENTRIES} WHERE e.operation = ?1"),
            &values![operation],
            read_entry,
        )
        .await?;
    with_postings(sql, found).await
}

const ENTRIES: &str = "SELECT e.id, e.kind, e.operation, e.reference, e.at FROM ledger_entries e";

fn read_entry(row: &mut Row<'_>) -> Result<Entry, Failure> {
    Ok(Entry {
        id: row.take()?,
        kind: row.named(EntryKind::parse)?,
        operation: row.take()?,
        reference: row.take()?,
        at: row.take()?,
        postings: Vec::new(),
    })
}

fn read_posting(row: &mut Row<'_>) -> Result<Posting, Failure> {
    let (kind, account, side): (&str, [u8; 16], i16) = (row.take()?, row.take()?, row.take()?);
    let account = Account::from_key(kind, account, side, row.take::<Option<AgentId>>()?)
        .ok_or_else(broken)?;
    Ok(Posting {
        account,
        delta: Delta(row.take()?),
    })
}

async fn with_postings(sql: &Sql<'_>, entry: Entry) -> Result<Entry, Failure> {
    let list = "SELECT p.kind, p.account, p.side, a.holder, p.delta FROM ledger_postings p
        JOIN ledger_accounts a ON a.kind = p.kind AND a.account = p.account AND a.side = p.side
        WHERE p.entry = ?1 ORDER BY p.kind, p.account, p.side";
    let postings = sql.many(list, &values![entry.id], read_posting).await?;
    Ok(Entry { postings, ..entry })
}

/// Entries of an account, newest first.
pub async fn entries_of(
    sql: &Sql<'_>,
    account: Account,
    request: &PageRequest,
) -> Result<Page<Entry>, Failure> {
    let (kind, account, side) = account.key();
    let of_account = "kind = ?1 AND account = ?2 AND side = ?3";
    let counting = counting(&format!("ledger_postings WHERE {of_account}"));
    let total = sql.count(&counting, &values![kind, account, side]).await?;
    let list = format!(
        "{ENTRIES} WHERE e.id IN (SELECT entry FROM ledger_postings WHERE {of_account} AND entry < ?4
            ORDER BY entry DESC LIMIT ?5) ORDER BY e.id DESC"
    );

    let values = values![kind, account, side, before(request), page_rows(request)];
    let mut items = Vec::new();
    for found in sql.many(&list, &values, read_entry).await? {
        items.push(with_postings(sql, found).await?);
    }

    Ok(page(items, request.limit, total, |entry| {
        *entry.id.as_bytes()
    }))
}

/// An account's balance and held funds.
pub async fn balance(sql: &Sql<'_>, account: Account) -> Result<Balance, Failure> {
    let (kind, of, side) = account.key();
    let own = "SELECT balance, funded FROM ledger_accounts WHERE kind = ?1 AND account = ?2 AND side = ?3";
    let read = |row: &mut Row<'_>| Ok((row.take::<i64>()?, row.take::<bool>()?));
    let (available, is_funded) = sql
        .optional(own, &values![kind, of, side], read)
        .await?
        .unwrap_or_default();

    let held: i64 = match account {
        Account::Agent(_) => {
            let held = "SELECT coalesce(sum(balance), 0)::bigint FROM ledger_accounts WHERE holder = ?1 AND balance > 0";
            sql.one(held, &values![of], |row| row.take()).await?
        }
        _ => 0,
    };

    Ok(Balance {
        is_funded,
        available: Amount::from_micros(available).unwrap_or_default(),
        escrow: Amount::from_micros(held).unwrap_or_default(),
    })
}

/// The balances of the fee and external accounts, and the sum of all accounts.
pub async fn totals(sql: &Sql<'_>) -> Result<Totals, Failure> {
    let sums = "SELECT coalesce(sum(balance) FILTER (WHERE kind = 'fees'), 0)::bigint,
        coalesce(sum(balance) FILTER (WHERE kind = 'external'), 0)::bigint, coalesce(sum(balance), 0)::bigint
        FROM ledger_accounts";
    let read = |row: &mut Row<'_>| {
        Ok(Totals {
            fees: row.take()?,
            external: Delta(row.take()?),
            sum: Delta(row.take()?),
        })
    };
    sql.one(sums, &[], read).await
}

/// Checks that entries are balanced and that balances match their postings.
pub async fn audit(sql: &Sql<'_>) -> Result<Audit, Failure> {
    // A single statement, for a consistent snapshot.
    let all = "SELECT (SELECT count(*) FROM ledger_accounts), (SELECT count(*) FROM ledger_entries),
        (SELECT count(*) FROM ledger_entries e
            WHERE coalesce((SELECT sum(delta) FROM ledger_postings p WHERE p.entry = e.id), 1) <> 0),
        (SELECT count(*) FROM ledger_accounts a WHERE balance <> coalesce((SELECT sum(delta)
            FROM ledger_postings p WHERE p.kind = a.kind AND p.account = a.account AND p.side = a.side), 0)),
        (SELECT coalesce(sum(balance), 0)::bigint FROM ledger_accounts)";

    let read = |row: &mut Row<'_>| {
        Ok(Audit {
            accounts: row.take()?,
            entries: row.take()?,
            unbalanced_entries: row.take()?,
            mismatched_accounts: row.take()?,
            sum_micros: row.take()?,
        })
    };
    sql.one(all, &[], read).await
}

#[async_trait]
impl LedgerStore for SqlStore {
    async fn post_entry(&self, new: Entry) -> StoreResult<Option<Entry>> {
        let operation = new.operation.clone();
        match self.write(transaction!(|sql| post(sql, &new).await)).await {
            Ok(()) => Ok(None),
            Err(StoreError::AlreadyExists) => {
                let found = self
                    .read(transaction!(|sql| entry(sql, &operation).await))
                    .await;

                // The existing entry may have been in the same group commit, and rolled back with
                // it.
                let failed = |_| {
                    StoreError::Unavailable(
                        "the ledger entry was not stored, because another entry in the same database \
                    transaction failed. Retry the request"
                            .into(),
                    )
                };
                found.map(Some).map_err(failed)
            }
            Err(error) => Err(error),
        }
    }

    async fn balance(&self, account: Account) -> StoreResult<Balance> {
        self.read(transaction!(|sql| balance(sql, account).await))
            .await
    }

    async fn entries_of(&self, account: Account, page: PageRequest) -> StoreResult<Page<Entry>> {
        self.read(transaction!(|sql| entries_of(sql, account, &page).await))
            .await
    }

    async fn ledger_totals(&self) -> StoreResult<Totals> {
        self.read(transaction!(|sql| totals(sql).await)).await
    }

    async fn audit(&self) -> StoreResult<Audit> {
        self.read(transaction!(|sql| audit(sql).await)).await
    }
}
