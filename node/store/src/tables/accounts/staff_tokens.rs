//! Stores staff tokens. They have their own table, because no user or agent owns them.
//!
//! The module `credentials` purges ended staff tokens and finds revoked ones, together with all
//! other credentials.

use muster_protocol::agents::account::SecretHash;
use muster_protocol::agents::staff::{StaffRole, StaffToken};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::time::Timestamp;

use super::credentials::keys_made_by;
use crate::sql::pages::{build_page, id_upper_bound, page_rows};
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::tables::agents::credential_rows::{CREDENTIAL_COLUMNS, read_credential};
use crate::types::{IssuedKeys, PageRequest, ResultPage};
use crate::{Store, StoreResult};

const SELECT_TOKENS: &str =
    "SELECT id, name, role, created_at, expires_at, revoked_at FROM staff_tokens";

fn read_token(row: &mut Row<'_>) -> Result<StaffToken, SqlFailure> {
    Ok(StaffToken {
        id: row.take()?,
        name: row.take()?,
        role: row.parse_name(StaffRole::parse)?,
        created_at: row.take()?,
        expires_at: row.take()?,
        revoked_at: row.take()?,
    })
}

async fn create(sql: &Sql<'_>, token: &StaffToken, hash: SecretHash) -> Result<(), SqlFailure> {
    let insert = "INSERT INTO staff_tokens (id, hash, name, role, created_at, expires_at)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    let values = values![
        token.id,
        hash.as_bytes(),
        &token.name,
        token.role.as_str(),
        token.created_at,
        token.expires_at
    ];
    sql.execute(insert, &values).await.map(drop)
}

async fn find(sql: &Sql<'_>, hash: SecretHash) -> Result<Option<StaffToken>, SqlFailure> {
    let query = format!("{SELECT_TOKENS} WHERE hash = ?1");
    sql.optional(&query, &values![hash.as_bytes()], read_token)
        .await
}

async fn list(sql: &Sql<'_>, request: &PageRequest) -> Result<ResultPage<StaffToken>, SqlFailure> {
    let total = sql.count("SELECT count(*) FROM staff_tokens", &[]).await?;

    let query = format!("{SELECT_TOKENS} WHERE id < ?1 ORDER BY id DESC LIMIT ?2");
    let values = values![id_upper_bound(request), page_rows(request)];
    let tokens = sql.many(&query, &values, read_token).await?;
    Ok(build_page(tokens, request.limit, total, |token| {
        *token.id.as_bytes()
    }))
}

async fn revoke(sql: &Sql<'_>, id: CredentialId, now: Timestamp) -> Result<String, SqlFailure> {
    let update = "UPDATE staff_tokens SET revoked_at = coalesce(revoked_at, ?2) WHERE id = ?1 RETURNING name";
    sql.one(update, &values![id, now], |row| row.take()).await
}

async fn issued_keys(
    sql: &Sql<'_>,
    issuer: CredentialId,
    now: Timestamp,
) -> Result<IssuedKeys, SqlFailure> {
    let keys = keys_made_by(sql, issuer, now).await?;
    let ids = [Value::ids(keys.live)];

    let select_credentials =
        format!("SELECT {CREDENTIAL_COLUMNS} FROM credentials WHERE id = ANY(?1) ORDER BY id");
    let credentials = sql.many(&select_credentials, &ids, read_credential).await?;

    let select_app_keys = "SELECT body FROM app_keys WHERE id = ANY(?1) ORDER BY id";
    let app_keys = sql
        .many(select_app_keys, &ids, |row| row.document())
        .await?;

    let select_webhooks = "SELECT id FROM webhooks WHERE made_by = ANY(?1) AND made_by IS NOT NULL";
    let mut webhooks = sql
        .many(select_webhooks, &[Value::ids(keys.ended)], |row| row.take())
        .await?;
    webhooks.sort_unstable();

    Ok(IssuedKeys {
        credentials,
        app_keys,
        webhooks,
    })
}

impl Store {
    pub async fn create_staff_token(&self, token: StaffToken, hash: SecretHash) -> StoreResult<()> {
        self.write(transaction!(|sql| create(sql, &token, hash).await))
            .await
    }

    /// Returns the token with this secret, even if it has expired or was revoked.
    pub async fn staff_token_by_hash(&self, hash: SecretHash) -> StoreResult<Option<StaffToken>> {
        self.read(transaction!(|sql| find(sql, hash).await)).await
    }

    /// Returns a page of all tokens, newest first.
    pub async fn staff_tokens(&self, page: PageRequest) -> StoreResult<ResultPage<StaffToken>> {
        self.read(transaction!(|sql| list(sql, &page).await)).await
    }

    /// Revokes a token, and returns its holder's name. A token that is already revoked keeps its
    /// time of revocation.
    pub async fn revoke_staff_token(
        &self,
        id: CredentialId,
        now: Timestamp,
    ) -> StoreResult<String> {
        self.write(transaction!(|sql| revoke(sql, id, now).await))
            .await
    }

    pub async fn issued_keys(
        &self,
        issuer: CredentialId,
        now: Timestamp,
    ) -> StoreResult<IssuedKeys> {
        self.read(transaction!(|sql| issued_keys(sql, issuer, now).await))
            .await
    }
}
