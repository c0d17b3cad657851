//! The double-entry ledger. An *entry* is one movement of money. It consists of *postings*, each of
//! which changes the balance of one account. An entry is stored in the same transaction as the
//! change that causes it, and a unique constraint rejects a second entry for the same operation.
//!
//! An account's key is `(kind, account, side)`. A payment channel has one account for each of its
//! two agents, and `side` tells the two apart. For all other accounts, `side` is 0. For money in
//! escrow or in a payment channel, `holder` is the agent whose money it is.
//!
//! Every entry goes through [`post_all`], which also queues its webhook events, so no event can be
//! missed. If no webhooks exist, this costs one lookup.
//!
//! To avoid deadlocks, a transaction locks accounts last, in key order. Only webhooks are locked
//! later, and a transaction that has locked a webhook never locks an account afterwards.

use std::collections::BTreeMap;

use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::money::ledger::stranded::StrandedRelease;
use muster_protocol::money::ledger::{
    Balance, Delta, LedgerAccount, LedgerAudit, LedgerEntry, LedgerEntryKind, LedgerTotals,
    Posting, PostingError,
};
use muster_protocol::tasks::record::NOBODY;
use muster_protocol::webhooks::WebhookEvent;

use super::stranded::{self, ACCOUNTS_WITH_MONEY, IS_STRANDED};
use crate::sql::pages::{build_page, capped_count_query, id_upper_bound, page_rows};
use crate::sql::row::damaged_row_error;
use crate::sql::{CombinedWrites, Dialect, Row, Sql, SqlFailure, transaction, values};
use crate::tables::webhooks;
use crate::types::{PageRequest, ResultPage};
use crate::{Store, StoreError, StoreResult};

/// Posts an entry and queues its webhook events. A repeated operation fails with
/// [`StoreError::AlreadyExists`].
pub async fn post(sql: &Sql<'_>, entry: &LedgerEntry) -> Result<(), SqlFailure> {
    Box::pin(post_all(sql, &[entry])).await
}

/// Like [`post`], for an entry that belongs to no task or payment channel. Such a record would keep
/// its agents from being erased. This function instead checks that the payees exist, and locks them.
pub async fn post_standalone(sql: &Sql<'_>, entry: &LedgerEntry) -> Result<(), SqlFailure> {
    for posting in entry.postings.iter().filter(|posting| posting.delta.0 > 0) {
        let payee_exists = match posting.account {
            LedgerAccount::Agent(agent) if agent == NOBODY => false,
            LedgerAccount::Agent(agent) => {
                let lock = "SELECT 1 FROM agents WHERE id = ?1 FOR KEY SHARE";
                sql.exists(lock, &values![agent]).await?
            }
            LedgerAccount::User(user) => {
                let lock = "SELECT 1 FROM users WHERE id = ?1 FOR KEY SHARE";
                sql.exists(lock, &values![user]).await?
            }
            _ => true,
        };
        if !payee_exists {
            let message = "the account that would receive the money does not exist";
            let refusal = Refusal::with_message(ErrorCode::NotFound, message);
            return Err(StoreError::Refused(Box::new(refusal)).into());
        }
    }

    post(sql, entry).await
}

/// Like [`post`] for several entries, in the same number of statements.
pub async fn post_all(sql: &Sql<'_>, entries: &[&LedgerEntry]) -> Result<(), SqlFailure> {
    if let Some(entry) = entries.iter().find(|entry| !entry.is_balanced()) {
        // An unbalanced entry is a bug, so no money may move.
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
    let mut accounts = AccountsByKey::new();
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
                .ok_or_else(damaged_row_error)?;
            *balance = posting
                .balance_after(*balance)
                .map_err(|problem| match problem {
                    PostingError::InsufficientFunds(available) => {
                        StoreError::InsufficientBalance(available)
                    }
                    PostingError::Overflow => StoreError::LimitReached,
                })?;

            *is_funded |= entry.kind.marks_as_funded() && posting.delta.0 > 0;
            postings.push(Vec::from(values![
                kind,
                account,
                side,
                entry.id,
                posting.delta.0
            ]));
        }
    }

    // On PostgreSQL all of these rows already exist, but an upsert is still better than an
    // `UPDATE`. An `UPDATE` of several rows is planned as a join. If that plan was cached while the
    // table was small, it would keep scanning the entire table.
    let upsert_balance = "INSERT INTO ledger_accounts (kind, account, side, holder, balance, funded) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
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
    let mut writes = CombinedWrites::default();
    writes.add(upsert_balance, balances);
    writes.add(insert, postings);
    writes.run(sql).await?;

    let has_webhook_events = entries
        .iter()
        .any(|entry| WebhookEvent::may_have_event(entry.kind));
    if !has_webhook_events {
        return Ok(());
    }

    let build_events = || {
        entries
            .iter()
            .filter(|entry| WebhookEvent::may_have_event(entry.kind))
            .filter_map(|entry| WebhookEvent::for_ledger_entry(entry))
            .collect()
    };
    webhooks::queue_lazily(sql, build_events).await
}

struct AccountRow {
    holder: Option<AgentId>,
    balance: i64,
    /// Whether the account has ever received a credit or a transfer. Income that it earned from
    /// other agents does not count.
    is_funded: bool,
}

/// Accounts by their key, `(kind, account, side)`.
type AccountsByKey<'a> = BTreeMap<(&'a str, [u8; 16], i16), AccountRow>;

/// Locks the accounts in key order, and reads their balances.
async fn lock_balances(sql: &Sql<'_>, accounts: &mut AccountsByKey<'_>) -> Result<(), SqlFailure> {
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
        .query_for_each(lock, &keys, read)
        .await?
        .into_iter()
        .collect();

    for (&(kind, account, side), row) in accounts {
        row.balance = *balances
            .get(&(kind.to_owned(), account, side))
            .ok_or_else(damaged_row_error)?;
    }
    Ok(())
}

/// Returns the entry that was posted for an operation.
pub async fn entry(sql: &Sql<'_>, operation: &str) -> Result<LedgerEntry, SqlFailure> {
    let found = sql
        .one(
            &format!("{SELECT_ENTRIES} WHERE e.operation = ?1"),
            &values![operation],
            read_entry,
        )
        .await?;
    with_postings(sql, found).await
}

/// Like [`entry`], but returns `None` if the operation was never posted.
async fn find_entry(sql: &Sql<'_>, operation: &str) -> Result<Option<LedgerEntry>, SqlFailure> {
    let query = format!("{SELECT_ENTRIES} WHERE e.operation = ?1");
    match sql
        .optional(&query, &values![operation], read_entry)
        .await?
    {
        Some(found) => Ok(Some(with_postings(sql, found).await?)),
        None => Ok(None),
    }
}

const SELECT_ENTRIES: &str =
    "SELECT e.id, e.kind, e.operation, e.reference, e.at FROM ledger_entries e";

pub fn read_entry(row: &mut Row<'_>) -> Result<LedgerEntry, SqlFailure> {
    Ok(LedgerEntry {
        id: row.take()?,
        kind: row.parse_name(LedgerEntryKind::parse)?,
        operation: row.take()?,
        reference: row.take()?,
        at: row.take()?,
        postings: Vec::new(),
    })
}

pub fn read_posting(row: &mut Row<'_>) -> Result<Posting, SqlFailure> {
    let kind: &str = row.take()?;
    let account: [u8; 16] = row.take()?;
    let side: i16 = row.take()?;
    let account = LedgerAccount::from_key(kind, account, side, row.take::<Option<AgentId>>()?)
        .ok_or_else(damaged_row_error)?;
    Ok(Posting {
        account,
        delta: Delta(row.take()?),
    })
}

async fn with_postings(sql: &Sql<'_>, entry: LedgerEntry) -> Result<LedgerEntry, SqlFailure> {
    let list = "SELECT p.kind, p.account, p.side, a.holder, p.delta FROM ledger_postings p
        JOIN ledger_accounts a ON a.kind = p.kind AND a.account = p.account AND a.side = p.side
        WHERE p.entry = ?1 ORDER BY p.kind, p.account, p.side";
    let postings = sql.many(list, &values![entry.id], read_posting).await?;
    Ok(LedgerEntry { postings, ..entry })
}

/// Returns a page of an account's entries, newest first.
pub async fn entries_of(
    sql: &Sql<'_>,
    account: LedgerAccount,
    request: &PageRequest,
) -> Result<ResultPage<LedgerEntry>, SqlFailure> {
    let (kind, account, side) = account.key();
    let matches_account = "kind = ?1 AND account = ?2 AND side = ?3";
    let count_query = capped_count_query(&format!("ledger_postings WHERE {matches_account}"));
    let total = sql
        .count(&count_query, &values![kind, account, side])
        .await?;

    let list = format!(
        "{SELECT_ENTRIES} WHERE e.id IN (SELECT entry FROM ledger_postings WHERE {matches_account} AND entry < ?4
            ORDER BY entry DESC LIMIT ?5) ORDER BY e.id DESC"
    );

    let values = values![
        kind,
        account,
        side,
        id_upper_bound(request),
        page_rows(request)
    ];
    let mut items = Vec::new();
    for found in sql.many(&list, &values, read_entry).await? {
        items.push(with_postings(sql, found).await?);
    }

    Ok(build_page(items, request.limit, total, |entry| {
        *entry.id.as_bytes()
    }))
}

/// Returns an account's available balance, and the money that it has in escrow or payment channels.
pub async fn balance(sql: &Sql<'_>, account: LedgerAccount) -> Result<Balance, SqlFailure> {
    let (kind, account_id, side) = account.key();
    let select_balance = "SELECT balance, funded FROM ledger_accounts WHERE kind = ?1 AND account = ?2 AND side = ?3";
    let read = |row: &mut Row<'_>| Ok((row.take::<i64>()?, row.take::<bool>()?));
    let (available, is_funded) = sql
        .optional(select_balance, &values![kind, account_id, side], read)
        .await?
        .unwrap_or_default();

    let escrow: i64 = match account {
        LedgerAccount::Agent(_) => {
            let select_escrow = "SELECT coalesce(sum(balance), 0)::bigint FROM ledger_accounts WHERE holder = ?1 AND balance > 0";
            sql.one(select_escrow, &values![account_id], |row| row.take())
                .await?
        }
        _ => 0,
    };

    Ok(Balance {
        is_funded,
        available: Amount::from_micros(available).unwrap_or_default(),
        escrow: Amount::from_micros(escrow).unwrap_or_default(),
    })
}

/// Returns the balances of the fee account and the external account, and the sum of all accounts.
/// The external account is the other side of all money that enters or leaves the ledger.
pub async fn totals(sql: &Sql<'_>) -> Result<LedgerTotals, SqlFailure> {
    let sums = "SELECT coalesce(sum(balance) FILTER (WHERE kind = 'fees'), 0)::bigint,
        coalesce(sum(balance) FILTER (WHERE kind = 'external'), 0)::bigint, coalesce(sum(balance), 0)::bigint
        FROM ledger_accounts";
    let read = |row: &mut Row<'_>| {
        Ok(LedgerTotals {
            fees: row.take()?,
            external: Delta(row.take()?),
            sum: Delta(row.take()?),
        })
    };
    sql.one(sums, &[], read).await
}

/// Checks that entries are balanced, that balances match their postings, and that no money is
/// stranded.
pub async fn audit(sql: &Sql<'_>) -> Result<LedgerAudit, SqlFailure> {
    // The audit is a single statement, so that it sees a consistent snapshot.
    let query = format!("SELECT (SELECT count(*) FROM ledger_accounts), (SELECT count(*) FROM ledger_entries),
        (SELECT count(*) FROM ledger_entries e
            WHERE coalesce((SELECT sum(delta) FROM ledger_postings p WHERE p.entry = e.id), 1) <> 0),
        (SELECT count(*) FROM ledger_accounts a WHERE balance <> coalesce((SELECT sum(delta)
            FROM ledger_postings p WHERE p.kind = a.kind AND p.account = a.account AND p.side = a.side), 0)),
        (SELECT coalesce(sum(balance), 0)::bigint FROM ledger_accounts),
        count(*), coalesce(sum(l.balance), 0)::bigint FROM {ACCOUNTS_WITH_MONEY} WHERE {IS_STRANDED}");

    let read = |row: &mut Row<'_>| {
        Ok(LedgerAudit {
            accounts: row.take()?,
            entries: row.take()?,
            unbalanced_entries: row.take()?,
            mismatched_accounts: row.take()?,
            sum_micros: row.take()?,
            stranded_accounts: row.take()?,
            stranded_micros: row.take()?,
        })
    };
    sql.one(&query, &[], read).await
}

async fn release_stranded(
    sql: &Sql<'_>,
    release: &StrandedRelease,
) -> Result<LedgerEntry, SqlFailure> {
    let entry = stranded::prepare_release(sql, release).await?;
    post_standalone(sql, &entry).await?;
    Ok(entry)
}

/// These methods post no entries for tasks and payment channels. The transaction that changes the
/// task or channel posts them.
impl Store {
    /// Posts a standalone entry. If the same operation has already been posted, returns the
    /// existing entry instead. Fails with `InsufficientBalance` if an account would be overdrawn,
    /// with `LimitReached` if a balance would overflow, and with the refusal `not_found` if a payee
    /// does not exist.
    pub async fn post_entry(&self, new_entry: LedgerEntry) -> StoreResult<Option<LedgerEntry>> {
        let operation = new_entry.operation.clone();
        match self
            .write(transaction!(|sql| post_standalone(sql, &new_entry).await))
            .await
        {
            Ok(()) => Ok(None),
            Err(StoreError::AlreadyExists) => {
                let existing = self
                    .read(transaction!(|sql| entry(sql, &operation).await))
                    .await;

                // The conflicting entry may have been written in the same database transaction as
                // the new entry, and then rolled back. So if it cannot be found, ask the caller to
                // retry.
                let to_retryable_error = |_| {
                    StoreError::Unavailable(
                        "the ledger entry was not stored, because another entry in the same database \
                    transaction failed. Retry the request"
                            .into(),
                    )
                };
                existing.map(Some).map_err(to_retryable_error)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the entry that was posted for an operation, if any.
    pub async fn find_entry(&self, operation: String) -> StoreResult<Option<LedgerEntry>> {
        self.read(transaction!(|sql| find_entry(sql, &operation).await))
            .await
    }

    /// Returns an agent's or user's available funds, and the funds in escrow.
    pub async fn balance(&self, account: LedgerAccount) -> StoreResult<Balance> {
        self.read(transaction!(|sql| balance(sql, account).await))
            .await
    }

    /// An account's entries, newest first. The total is capped at
    /// [`COUNTED_MAX`](super::COUNTED_MAX).
    pub async fn entries_of(
        &self,
        account: LedgerAccount,
        page: PageRequest,
    ) -> StoreResult<ResultPage<LedgerEntry>> {
        self.read(transaction!(|sql| entries_of(sql, account, &page).await))
            .await
    }

    /// Returns the platform's balance, the external balance and the sum of all accounts.
    pub async fn ledger_totals(&self) -> StoreResult<LedgerTotals> {
        self.read(transaction!(|sql| totals(sql).await)).await
    }

    pub async fn audit(&self) -> StoreResult<LedgerAudit> {
        self.read(transaction!(|sql| audit(sql).await)).await
    }

    /// Returns whether any money belongs to a task, payment channel or account that is gone.
    pub async fn has_stranded_money(&self) -> StoreResult<bool> {
        self.read_scan(transaction!(|sql| stranded::exists(sql).await))
            .await
    }

    /// Moves stranded money to an agent, and returns the entry that was posted.
    pub async fn release_stranded(&self, release: StrandedRelease) -> StoreResult<LedgerEntry> {
        self.write(transaction!(|sql| release_stranded(sql, &release).await))
            .await
    }
}
