//! Stores negotiations and the resulting agreements. In a negotiation, a buyer (`client`) and a
//! seller (`provider`) exchange signed offers.
//!
//! A change to a negotiation can affect tasks: a task may be waiting for the negotiation, or a new
//! task may have to handle an offer. [`DealWrites`] holds these effects, which are stored in the
//! same transaction as the negotiation.

use muster_protocol::base::ids::{AgentId, AgreementId, NegotiationId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::negotiation::agreement::Agreement;
use muster_protocol::money::negotiation::agreement_status::AgreementUse;
use muster_protocol::money::negotiation::{
    Negotiation, NegotiationParty, NegotiationSide, NegotiationStatus,
};

use super::waits;
use crate::sql::pages::placeholders;
use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::tables::lists::read_page;
use crate::tables::{agents, lists};
use crate::types::{DealWrites, NegotiationFilter, PageRequest, ResultPage};
use crate::{Store, StoreError, StoreResult};

/// The columns of a negotiation, in the order that [`read_negotiation`] and [`create`] use. Lists
/// are ordered by `listed_as` rather than by `id`, because the agent that opens a negotiation may
/// choose any id.
pub const COLUMNS: &str = "id, listed_as, version, client, client_key, provider, provider_key, opened_by, task, base_price, \
     terms, terms_sha256, offers, status, created_at, expires_at, updated_at, ended_by, reason, agreement";

fn read_negotiation(row: &mut Row<'_>) -> Result<Negotiation, SqlFailure> {
    let party = |row: &mut Row<'_>| {
        Ok::<_, SqlFailure>(NegotiationParty {
            agent: row.take()?,
            key: row.take()?,
        })
    };

    Ok(Negotiation {
        id: row.take()?,
        sort_id: row.take()?,
        version: row.take()?,
        client: party(row)?,
        provider: party(row)?,
        opened_by: row.parse_name(NegotiationSide::parse)?,
        task: row.take()?,
        base_price: row.take()?,
        terms: row.take()?,
        terms_sha256: row.take()?,
        offers: row.document()?,
        status: row.parse_name(NegotiationStatus::parse)?,
        created_at: row.take()?,
        expires_at: row.take()?,
        updated_at: row.take()?,
        ended_by: row.take()?,
        reason: row.take()?,
        agreement: row.take()?,
    })
}

fn has_offered(negotiation: &Negotiation, agent: AgentId) -> bool {
    negotiation
        .offers
        .iter()
        .any(|offer| offer.agent_id == agent)
}

/// Returns the seed of the server's signing key. If no seed is stored yet, stores `initial_seed`.
pub async fn server_seed(sql: &Sql<'_>, initial_seed: [u8; 32]) -> Result<[u8; 32], SqlFailure> {
    let insert_if_missing =
        "INSERT INTO meta (key, value) VALUES ('server_seed', ?1) ON CONFLICT (key) DO NOTHING";
    sql.execute(insert_if_missing, &values![&initial_seed])
        .await?;
    sql.one(
        "SELECT value FROM meta WHERE key = 'server_seed'",
        &[],
        |row| row.take(),
    )
    .await
}

/// Adds a negotiation. Fails with `LimitReached` if the opening agent already has `open_max` open
/// negotiations that it started.
pub async fn create(
    sql: &Sql<'_>,
    negotiation: &Negotiation,
    open_max: usize,
) -> Result<(), SqlFailure> {
    let opener = negotiation.party(negotiation.opened_by).agent;
    agents::lock(sql, opener).await?;

    // Each subquery uses an index of open negotiations, so ended negotiations add no cost.
    let count_open = "SELECT (SELECT count(*) FROM negotiations INDEXED BY negotiations_open_of_client
                WHERE status = 'open' AND client = ?1 AND expires_at > ?2 AND opened_by = 'client')
             + (SELECT count(*) FROM negotiations INDEXED BY negotiations_open_of_provider
                WHERE status = 'open' AND provider = ?1 AND expires_at > ?2 AND opened_by = 'provider')";
    let open_count = sql
        .count(count_open, &values![opener, negotiation.created_at])
        .await?;
    if open_count >= open_max as u64 {
        // If this negotiation already exists, the request is a repeat. Report that, rather than the
        // exceeded limit.
        let exists = sql
            .exists(
                "SELECT 1 FROM negotiations WHERE id = ?1",
                &values![negotiation.id],
            )
            .await?;
        let error = if exists {
            StoreError::AlreadyExists
        } else {
            StoreError::LimitReached
        };
        return Err(error.into());
    }

    let columns = format!("{COLUMNS}, client_has_offered, provider_has_offered");
    let insert = format!(
        "INSERT INTO negotiations ({columns}) VALUES ({})",
        placeholders(&columns)
    );
    let values = values![
        negotiation.id,
        negotiation.sort_id,
        negotiation.version,
        negotiation.client.agent,
        negotiation.client.key.as_ref(),
        negotiation.provider.agent,
        negotiation.provider.key.as_ref(),
        negotiation.opened_by.as_str(),
        negotiation.task,
        negotiation.base_price,
        &negotiation.terms,
        negotiation.terms_sha256.as_bytes(),
        Json::from_value(&negotiation.offers),
        negotiation.status.as_str(),
        negotiation.created_at,
        negotiation.expires_at,
        negotiation.updated_at,
        negotiation.ended_by,
        negotiation.reason.as_ref(),
        negotiation.agreement,
        has_offered(negotiation, negotiation.client.agent),
        has_offered(negotiation, negotiation.provider.agent),
    ];
    sql.execute(&insert, &values).await?;
    Ok(())
}

pub async fn negotiation(sql: &Sql<'_>, id: NegotiationId) -> Result<Negotiation, SqlFailure> {
    let query = format!("SELECT {COLUMNS} FROM negotiations WHERE id = ?1");
    sql.one(&query, &values![id], read_negotiation).await
}

/// Returns a page of the negotiations that match a filter, newest first.
pub async fn negotiations(
    sql: &Sql<'_>,
    filter: &NegotiationFilter,
    request: &PageRequest,
) -> Result<ResultPage<Negotiation>, SqlFailure> {
    let list = lists::negotiations(sql.dialect(), COLUMNS, filter);
    read_page(sql, &list, request, 0, read_negotiation, |negotiation| {
        *negotiation.sort_id.as_bytes()
    })
    .await
}

/// Saves a negotiation and its agreement, if there is one. Fails with `Conflict` if the stored
/// negotiation is no longer at `expected_version`.
pub async fn save_negotiation(
    sql: &Sql<'_>,
    expected_version: u64,
    updated: &Negotiation,
    agreement: Option<&Agreement>,
) -> Result<(), SqlFailure> {
    let update =
        "UPDATE negotiations SET version = ?3, client_key = ?4, provider_key = ?5, offers = ?6, status = ?7,
            updated_at = ?8, ended_by = ?9, reason = ?10, agreement = ?11, client_has_offered = ?12, provider_has_offered = ?13
        WHERE id = ?1 AND version = ?2";
    let values = values![
        updated.id,
        expected_version,
        updated.version,
        updated.client.key.as_ref(),
        updated.provider.key.as_ref(),
        Json::from_value(&updated.offers),
        updated.status.as_str(),
        updated.updated_at,
        updated.ended_by,
        updated.reason.as_ref(),
        updated.agreement,
        has_offered(updated, updated.client.agent),
        has_offered(updated, updated.provider.agent),
    ];

    if sql.execute(update, &values).await? == 0 {
        // A missing negotiation is reported as `NotFound`, not as a conflict.
        negotiation(sql, updated.id).await?;
        return Err(StoreError::Conflict.into());
    }

    let Some(agreement) = agreement else {
        return Ok(());
    };

    let insert = format!(
        "INSERT INTO agreements ({AGREEMENT_COLUMNS}) VALUES ({})",
        placeholders(AGREEMENT_COLUMNS)
    );
    let values = values![
        agreement.id,
        agreement.session,
        agreement.client,
        agreement.provider,
        agreement.created_at,
        agreement.expires_at,
        &agreement.document,
    ];
    sql.execute(&insert, &values).await?;
    Ok(())
}

/// Returns the open negotiations that have expired.
pub async fn expired_negotiations(
    sql: &Sql<'_>,
    now: Timestamp,
    limit: usize,
) -> Result<Vec<NegotiationId>, SqlFailure> {
    let list = "SELECT id FROM negotiations WHERE status = 'open' AND expires_at <= ?1 ORDER BY expires_at LIMIT ?2";
    sql.many(list, &values![now, limit], |row| row.take()).await
}

const AGREEMENT_COLUMNS: &str =
    "id, negotiation, client, provider, created_at, expires_at, document";

pub async fn agreement(sql: &Sql<'_>, id: AgreementId) -> Result<Agreement, SqlFailure> {
    let read = |row: &mut Row<'_>| {
        Ok(Agreement {
            id: row.take()?,
            session: row.take()?,
            client: row.take()?,
            provider: row.take()?,
            created_at: row.take()?,
            expires_at: row.take()?,
            document: row.take()?,
        })
    };

    sql.one(
        &format!("SELECT {AGREEMENT_COLUMNS} FROM agreements WHERE id = ?1"),
        &values![id],
        read,
    )
    .await
}

/// Reads the column `withdrawn_at` of a row of `used_agreements`.
fn read_agreement_use(row: &mut Row<'_>) -> Result<AgreementUse, SqlFailure> {
    let withdrawn_at: Option<Timestamp> = row.take()?;
    Ok(withdrawn_at.map_or(AgreementUse::Used, AgreementUse::Withdrawn))
}

/// Returns what has happened to an agreement.
async fn agreement_use(sql: &Sql<'_>, id: AgreementId) -> Result<AgreementUse, SqlFailure> {
    let query = "SELECT withdrawn_at FROM used_agreements WHERE agreement = ?1";
    let usage = sql
        .optional(query, &values![id], read_agreement_use)
        .await?;
    Ok(usage.unwrap_or(AgreementUse::Unused))
}

async fn withdraw_agreement(
    sql: &Sql<'_>,
    id: AgreementId,
    now: Timestamp,
) -> Result<AgreementUse, SqlFailure> {
    // The update changes nothing, but makes the statement return the row of an earlier use.
    let withdraw = "INSERT INTO used_agreements (agreement, withdrawn_at) VALUES (?1, ?2)
        ON CONFLICT (agreement) DO UPDATE SET withdrawn_at = used_agreements.withdrawn_at
        RETURNING withdrawn_at";
    sql.one(withdraw, &values![id, now], read_agreement_use)
        .await
}

impl Store {
    /// Stores the seed of the server's signing key unless one exists. Returns the stored seed.
    pub async fn server_seed(&self, first: [u8; 32]) -> StoreResult<[u8; 32]> {
        self.write(transaction!(|sql| server_seed(sql, first).await))
            .await
    }

    /// Adds a negotiation. Fails with `AlreadyExists` if the id is taken, and with `LimitReached`
    /// if the initiator already has `open_max` open negotiations.
    pub async fn create_negotiation(
        &self,
        new: Negotiation,
        open_max: usize,
        writes: DealWrites,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| {
            waits::lock_task(sql, &writes).await?;
            create(sql, &new, open_max).await?;
            waits::apply_deal_writes(sql, &writes).await
        }))
        .await
    }

    pub async fn negotiation(&self, id: NegotiationId) -> StoreResult<Negotiation> {
        self.read(transaction!(|sql| negotiation(sql, id).await))
            .await
    }

    /// Lists negotiations in the order of their start times.
    pub async fn negotiations(
        &self,
        filter: NegotiationFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Negotiation>> {
        self.read(transaction!(|sql| negotiations(sql, &filter, &page).await))
            .await
    }

    /// Atomically updates a negotiation and adds its agreement, if any. Fails with `Conflict` if
    /// `version` is outdated.
    pub async fn change_negotiation(
        &self,
        expected_version: u64,
        updated: Negotiation,
        agreement: Option<Agreement>,
        writes: DealWrites,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| {
            save_negotiation(sql, expected_version, &updated, agreement.as_ref()).await?;
            waits::apply_deal_writes(sql, &writes).await
        }))
        .await
    }

    /// Lists the negotiations that are still stored as open after their deadline, most overdue
    /// first.
    pub async fn negotiations_due(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<NegotiationId>> {
        self.read(transaction!(
            |sql| expired_negotiations(sql, now, limit).await
        ))
        .await
    }

    pub async fn agreement(&self, id: AgreementId) -> StoreResult<Agreement> {
        self.read(transaction!(|sql| agreement(sql, id).await))
            .await
    }

    pub async fn agreement_use(&self, id: AgreementId) -> StoreResult<AgreementUse> {
        self.read(transaction!(|sql| agreement_use(sql, id).await))
            .await
    }

    /// Withdraws an agreement if it is unused. Returns the agreement's state afterwards.
    pub async fn withdraw_agreement(
        &self,
        id: AgreementId,
        now: Timestamp,
    ) -> StoreResult<AgreementUse> {
        self.write(transaction!(|sql| withdraw_agreement(sql, id, now).await))
            .await
    }
}
