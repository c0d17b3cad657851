//! Stores payment channels, in which two agents deposit money for many small payments. `agent_a` is
//! the agent that opened the channel. The `nonce` numbers the payments, and each payment leaves a
//! *transfer receipt*.
//!
//! A change first locks the channel's row and checks its version, and only then locks ledger
//! accounts.

use muster_protocol::base::ids::{AgentId, PaymentChannelId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::ledger::LedgerEntry;
use muster_protocol::money::payment_channel::receipt::{ReceiptQuery, TransferReceipt};
use muster_protocol::money::payment_channel::{ChannelStatus, PaymentChannelRecord};
use muster_protocol::webhooks::WebhookEvent;

use super::ledger;
use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::tables::lists::read_page;
use crate::tables::{agents, lists, row_counts, webhooks};
use crate::types::{PageRequest, ResultPage};
use crate::{Store, StoreError, StoreResult};

const RECEIPT_COLUMNS: &str = "nonce, amount, key, proposal, acknowledgement, at";

/// Adds a channel, and posts the ledger entry for its deposit. Fails with `LimitReached` if the
/// agent that opens the channel already has `live_max` channels that are not closed.
pub async fn create(
    sql: &Sql<'_>,
    channel: &PaymentChannelRecord,
    entry: Option<&LedgerEntry>,
    live_max: usize,
) -> Result<(), SqlFailure> {
    agents::lock(sql, channel.agent_a).await?;

    let live_count = row_counts::read_count(
        sql,
        row_counts::LIVE_PAYMENT_CHANNELS,
        channel.agent_a.as_bytes(),
    )
    .await?;
    if live_count >= live_max {
        // If this channel already exists, the request is a repeat. Report that, rather than the
        // exceeded limit.
        let exists = sql
            .exists(
                "SELECT 1 FROM payment_channels WHERE id = ?1",
                &values![channel.id],
            )
            .await?;
        let error = if exists {
            StoreError::AlreadyExists
        } else {
            StoreError::LimitReached
        };
        return Err(error.into());
    }

    let insert = "INSERT INTO payment_channels
            (id, version, status, agent_a, agent_b, balance_a, balance_b, nonce, due_at, document)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)";
    let values = values![
        channel.id,
        channel.version,
        channel.status.as_str(),
        channel.agent_a,
        channel.agent_b,
        channel.balance_a,
        channel.balance_b,
        channel.nonce,
        channel.due_at(),
        Json::from_value(channel),
    ];

    sql.execute(insert, &values).await?;
    match entry {
        Some(entry) => ledger::post(sql, entry).await,
        None => Ok(()),
    }
}

pub async fn channel(
    sql: &Sql<'_>,
    id: PaymentChannelId,
) -> Result<PaymentChannelRecord, SqlFailure> {
    sql.one(
        "SELECT document FROM payment_channels WHERE id = ?1",
        &values![id],
        |row| row.document(),
    )
    .await
}

/// Returns a page of channels, newest first, optionally filtered by agent and status.
pub async fn channels(
    sql: &Sql<'_>,
    agent: Option<AgentId>,
    status: Option<ChannelStatus>,
    request: &PageRequest,
) -> Result<ResultPage<PaymentChannelRecord>, SqlFailure> {
    let list = lists::payment_channels(sql.dialect(), agent, status);
    read_page(
        sql,
        &list,
        request,
        0,
        |row| row.document(),
        |channel: &PaymentChannelRecord| *channel.id.as_bytes(),
    )
    .await
}

/// Saves a channel, with the ledger entry and the transfer receipt that belong to the change. Fails
/// with `Conflict` if the stored channel is no longer at `expected_version`.
pub async fn save(
    sql: &Sql<'_>,
    expected_version: u64,
    channel: &PaymentChannelRecord,
    entry: Option<&LedgerEntry>,
    receipt: Option<TransferReceipt>,
) -> Result<(), SqlFailure> {
    let update =
        "UPDATE payment_channels SET version = ?1, status = ?2, balance_a = ?3, balance_b = ?4, nonce = ?5,
            due_at = ?6, document = ?7 WHERE id = ?8 AND version = ?9";
    let values = values![
        channel.version,
        channel.status.as_str(),
        channel.balance_a,
        channel.balance_b,
        channel.nonce,
        channel.due_at(),
        Json::from_value(channel),
        channel.id,
        expected_version,
    ];

    if sql.execute(update, &values).await? == 0 {
        return Err(StoreError::Conflict.into());
    }

    if let Some(TransferReceipt {
        nonce,
        amount,
        key,
        proposal,
        acknowledgement,
        at,
    }) = receipt
    {
        let insert = format!(
            "INSERT INTO transfer_receipts (channel, {RECEIPT_COLUMNS}) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)"
        );
        sql.defer(
            &insert,
            &values![
                channel.id,
                nonce,
                amount,
                key,
                proposal,
                acknowledgement,
                at
            ],
        )
        .await?;
    }

    if channel.status == ChannelStatus::Disputed {
        webhooks::queue_lazily(sql, || WebhookEvent::for_payment_channel(channel)).await?;
    }
    match entry {
        Some(entry) => ledger::post(sql, entry).await,
        None => Ok(()),
    }
}

async fn find_receipt(
    sql: &Sql<'_>,
    id: PaymentChannelId,
    query: ReceiptQuery,
) -> Result<Option<TransferReceipt>, SqlFailure> {
    let (column, values) = match query {
        ReceiptQuery::Nonce(nonce) => ("nonce", values![id, nonce]),
        ReceiptQuery::Key(key) => ("key", values![id, key]),
    };
    let read = |row: &mut Row<'_>| {
        Ok(TransferReceipt {
            nonce: row.take()?,
            amount: row.take()?,
            key: row.take()?,
            proposal: row.take()?,
            acknowledgement: row.take()?,
            at: row.take()?,
        })
    };

    sql.optional(
        &format!(
            "SELECT {RECEIPT_COLUMNS} FROM transfer_receipts WHERE channel = ?1 AND {column} = ?2"
        ),
        &values,
        read,
    )
    .await
}

/// Returns the disputed channels, each with its two agents.
async fn list_disputed(
    sql: &Sql<'_>,
    limit: usize,
) -> Result<Vec<(PaymentChannelId, [AgentId; 2])>, SqlFailure> {
    let list = "SELECT id, agent_a, agent_b FROM payment_channels WHERE status = 'disputed' ORDER BY id LIMIT ?1";
    sql.many(list, &values![limit], |row| {
        Ok((row.take()?, [row.take()?, row.take()?]))
    })
    .await
}

/// Returns the channels whose next deadline has passed.
pub async fn list_due(
    sql: &Sql<'_>,
    now: Timestamp,
    limit: usize,
) -> Result<Vec<PaymentChannelId>, SqlFailure> {
    let list = "SELECT id FROM payment_channels WHERE due_at <= ?1 ORDER BY due_at LIMIT ?2";
    sql.many(list, &values![now, limit], |row| row.take()).await
}

impl Store {
    /// Atomically adds a channel and posts the deposit of the agent that opens it. Fails with
    /// `AlreadyExists` if the id is taken, and with `LimitReached` if that agent has already opened
    /// `live_max` channels that are still live.
    pub async fn create_payment_channel(
        &self,
        new: PaymentChannelRecord,
        entry: Option<LedgerEntry>,
        live_max: usize,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| create(
            sql,
            &new,
            entry.as_ref(),
            live_max
        )
        .await))
            .await
    }

    pub async fn payment_channel(&self, id: PaymentChannelId) -> StoreResult<PaymentChannelRecord> {
        self.read(transaction!(|sql| channel(sql, id).await)).await
    }

    /// The channels of an agent, newest first by id.
    pub async fn payment_channels(
        &self,
        agent: AgentId,
        page: PageRequest,
    ) -> StoreResult<ResultPage<PaymentChannelRecord>> {
        self.read(transaction!(
            |sql| channels(sql, Some(agent), None, &page).await
        ))
        .await
    }

    /// The channels in a state, newest first by id.
    pub async fn payment_channels_in(
        &self,
        status: ChannelStatus,
        page: PageRequest,
    ) -> StoreResult<ResultPage<PaymentChannelRecord>> {
        self.read(transaction!(
            |sql| channels(sql, None, Some(status), &page).await
        ))
        .await
    }

    /// Atomically updates a channel, posts `entry` and adds `receipt`. Fails with `Conflict` if
    /// `version` is outdated.
    pub async fn save_payment_channel(
        &self,
        expected_version: u64,
        updated: PaymentChannelRecord,
        entry: Option<LedgerEntry>,
        receipt: Option<TransferReceipt>,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| save(
            sql,
            expected_version,
            &updated,
            entry.as_ref(),
            receipt
        )
        .await))
            .await
    }

    pub async fn transfer_receipt(
        &self,
        id: PaymentChannelId,
        query: ReceiptQuery,
    ) -> StoreResult<Option<TransferReceipt>> {
        self.read(transaction!(|sql| find_receipt(sql, id, query).await))
            .await
    }

    /// The oldest `limit` disputed channels, each with its two agents.
    pub async fn disputed_channels(
        &self,
        limit: usize,
    ) -> StoreResult<Vec<(PaymentChannelId, [AgentId; 2])>> {
        self.read(transaction!(|sql| list_disputed(sql, limit).await))
            .await
    }

    /// Channels with a deadline that has passed, oldest first.
    pub async fn payment_channels_due(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<PaymentChannelId>> {
        self.read(transaction!(|sql| list_due(sql, now, limit).await))
            .await
    }
}
