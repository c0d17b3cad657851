//! Stores stream tickets. A ticket is a temporary credential for reading the event stream of one
//! task.
//!
//! A ticket must be used for the first time within a minute, so its first use has to be recorded.
//! That is why a ticket is stored as a row instead of being a signed token. The column `maker`
//! holds the hash of the credential that created the ticket, so revoking that credential also
//! invalidates the ticket. A ticket expires an hour after its task ends, which gives readers time
//! to reconnect for the final event.

use muster_protocol::agents::account::{CredentialOwner, SecretHash};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;

use crate::sql::pages::placeholders;
use crate::sql::row::damaged_row_error;
use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::tables::owners::{owner_columns, read_owner};
use crate::tables::row_counts;
use crate::types::StreamTicket;
use crate::{Store, StoreResult};

const COLUMNS: &str =
    "hash, task, maker, owner_agent, owner_user, agent, is_used, expires_at, end_user";
/// The maximum number of expired tickets that are deleted whenever a ticket is created, so that
/// expired tickets cannot accumulate.
const EXPIRED_DELETIONS_MAX: i64 = 100;
/// How long a ticket remains valid if it is first used after its task has ended. A ticket that is
/// already in use gets the same lifetime when its task ends. That is done by SQL in the migrations,
/// which has its own copy of this value.
const LIFETIME_AFTER_END_MS: i64 = 3_600_000;

fn read_ticket(row: &mut Row<'_>) -> Result<StreamTicket, SqlFailure> {
    Ok(StreamTicket {
        hash: row.take()?,
        task: row.take()?,
        issuer_hash: row.take()?,
        owner: read_owner(row)?,
        agent: row.take()?,
        is_used: row.take()?,
        expires_at: row.take()?,
        end_user: row
            .take::<Option<Json>>()?
            .map(|identity| identity.parse())
            .transpose()
            .map_err(|_| damaged_row_error())?,
    })
}

/// Adds a ticket, evicting others to keep its owner within `tickets_max`.
pub async fn create(
    sql: &Sql<'_>,
    ticket: &StreamTicket,
    tickets_max: usize,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let delete_expired = "DELETE FROM stream_tickets WHERE hash = ANY(ARRAY(
        SELECT hash FROM stream_tickets WHERE expires_at <= ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED))";
    sql.execute(delete_expired, &values![now, EXPIRED_DELETIONS_MAX])
        .await?;

    let owner = match ticket.owner {
        CredentialOwner::Agent(agent) => *agent.as_bytes(),
        CredentialOwner::User(user) => *user.as_bytes(),
    };
    let ticket_count = row_counts::read_count(sql, row_counts::STREAM_TICKETS, &owner).await?;
    let surplus = (ticket_count + 1).saturating_sub(tickets_max);
    if surplus > 0 {
        // Used tickets are evicted first. Tickets that are being redeemed right now are skipped.
        let evict = "DELETE FROM stream_tickets WHERE hash = ANY(ARRAY(
            SELECT hash FROM stream_tickets WHERE coalesce(owner_agent, owner_user) = ?1
            ORDER BY is_used DESC, expires_at LIMIT ?2 FOR UPDATE SKIP LOCKED))";
        sql.execute(evict, &values![owner, surplus]).await?;
    }

    let (agent, user) = owner_columns(ticket.owner);
    let values = values![
        ticket.hash.as_bytes(),
        ticket.task,
        ticket.issuer_hash.as_bytes(),
        agent,
        user,
        ticket.agent,
        ticket.is_used,
        ticket.expires_at,
        ticket.end_user.as_ref().map(Json::from_value),
    ];

    sql.execute(
        &format!(
            "INSERT INTO stream_tickets ({COLUMNS}) VALUES ({})",
            placeholders(COLUMNS)
        ),
        &values,
    )
    .await?;
    Ok(())
}

/// Marks a ticket as used and extends its lifetime to `until`. If the task has ended, the lifetime
/// is at most [`LIFETIME_AFTER_END_MS`].
pub async fn redeem(
    sql: &Sql<'_>,
    hash: SecretHash,
    task: TaskId,
    now: Timestamp,
    until: Timestamp,
) -> Result<StreamTicket, SqlFailure> {
    let query = format!(
        "SELECT {COLUMNS} FROM stream_tickets WHERE hash = ?1 AND task = ?2 AND expires_at > ?3 FOR UPDATE"
    );
    let ticket = sql
        .one(&query, &values![hash.as_bytes(), task, now], read_ticket)
        .await?;

    let update = "UPDATE stream_tickets SET is_used = true, expires_at = least(?1, coalesce(
            (SELECT ?3::bigint FROM tasks WHERE tasks.id = stream_tickets.task AND ended_at IS NOT NULL), ?1))
        WHERE hash = ?2";
    sql.execute(
        update,
        &values![until, hash.as_bytes(), now.plus_ms(LIFETIME_AFTER_END_MS)],
    )
    .await?;
    Ok(ticket)
}

impl Store {
    /// Adds a ticket, and deletes some expired tickets. If the owner already has `tickets_max`
    /// tickets, evicts the least recently used one. If none has been used, evicts the oldest.
    pub async fn create_stream_ticket(
        &self,
        ticket: StreamTicket,
        tickets_max: usize,
        now: Timestamp,
    ) -> StoreResult<()> {
        self.write(transaction!(
            |sql| create(sql, &ticket, tickets_max, now).await
        ))
        .await
    }

    /// Uses a ticket that has not expired, and extends its expiry to `until`. If the task has
    /// ended, the ticket expires soon after that end instead. Returns the ticket as it was before
    /// the update.
    pub async fn use_stream_ticket(
        &self,
        hash: SecretHash,
        task: TaskId,
        now: Timestamp,
        until: Timestamp,
    ) -> StoreResult<StreamTicket> {
        self.write(transaction!(|sql| redeem(sql, hash, task, now, until).await))
            .await
    }
}
