//! Begins the erasure of a user, agent or end user. The table `erasures` records each erasure until
//! it is finished, so that it can be resumed after a crash.
//!
//! Erasing a user also erases the user's agents. An end user is identified by its client's id and a
//! name. The owner of a class of hosted agents is a user or an agent.

use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::end_user::revocation_id;

use super::{former_owners, ledger};
use crate::sql::row::damaged_row_error;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::accounts::users;
use crate::tables::owners::lock_user;
use crate::tables::usage::deleted;
use crate::tables::{agents, revocations};
use crate::types::{AccountId, ErasureSubject, UnsettledFunds};

fn primary_key(subject: &ErasureSubject) -> [Value<'_>; 3] {
    match subject {
        ErasureSubject::User(user) => values!["user", *user, ""],
        ErasureSubject::Agent(agent) => values!["agent", *agent, ""],
        ErasureSubject::EndUser(client, name) => values!["end_user", *client, name],
    }
}

pub async fn list(sql: &Sql<'_>) -> Result<Vec<ErasureSubject>, SqlFailure> {
    let read = |row: &mut Row<'_>| match row.take()? {
        "user" => Ok(ErasureSubject::User(row.take()?)),
        "agent" => Ok(ErasureSubject::Agent(row.take()?)),
        "end_user" => Ok(ErasureSubject::EndUser(row.take()?, row.take()?)),
        _ => Err(damaged_row_error()),
    };
    sql.many("SELECT kind, id, name FROM erasures LIMIT 1000", &[], read)
        .await
}

/// Returns the accounts that the erasure of `subject` deletes. A user is listed after the user's
/// agents.
pub async fn accounts_to_erase(
    sql: &Sql<'_>,
    subject: &ErasureSubject,
) -> Result<Vec<AccountId>, SqlFailure> {
    match subject {
        ErasureSubject::User(user) => {
            let mut accounts = sql
                .many(
                    "SELECT id FROM agents WHERE owner = ?1 ORDER BY id",
                    &values![*user],
                    |row| row.take(),
                )
                .await?;
            accounts.push(*user.as_bytes());
            Ok(accounts)
        }
        ErasureSubject::Agent(agent) => Ok(vec![*agent.as_bytes()]),
        ErasureSubject::EndUser(..) => Ok(Vec::new()),
    }
}

/// Records an erasure and deactivates its accounts, unless they still have money. Returns the ids
/// of the credentials that are no longer valid.
pub async fn begin(
    sql: &Sql<'_>,
    subject: &ErasureSubject,
    usage_tags: &[String],
    now: Timestamp,
) -> Result<Result<Vec<CredentialId>, UnsettledFunds>, SqlFailure> {
    // Fail with `NotFound` if the subject does not exist.
    match subject {
        ErasureSubject::User(user) => {
            lock_user(sql, *user).await?;
            users::get_user(sql, *user).await?;
        }
        ErasureSubject::Agent(agent) | ErasureSubject::EndUser(agent, _) => {
            agents::agent(sql, *agent).await?;
        }
    }

    let accounts = accounts_to_erase(sql, subject).await?;
    if let Some(unsettled) = ledger::find_unsettled_money(sql, &accounts).await? {
        return Ok(Err(unsettled));
    }

    sql.execute(
        "INSERT INTO erasures (kind, id, name) VALUES (?1, ?2, ?3) ON CONFLICT DO NOTHING",
        &primary_key(subject),
    )
    .await?;
    if !usage_tags.is_empty() {
        let [kind, id, name] = primary_key(subject);
        let update =
            "UPDATE erasures SET usage_tags = ?4 WHERE kind = ?1 AND id = ?2 AND name = ?3";
        let names = Json::from_value(usage_tags);
        sql.defer(update, &[kind, id, name, names.into()]).await?;
    }
    // This looks at the agent's payment channels, which are about to be deleted.
    former_owners::record(sql, &accounts).await?;
    let mut revoked = deactivate_accounts(sql, accounts, now).await?;

    // Only an agent that belongs to an app has end users with tokens.
    let has_app = "SELECT 1 FROM app_agents WHERE agent = ?1";
    if let ErasureSubject::EndUser(client, name) = subject
        && sql.exists(has_app, &values![*client]).await?
    {
        let id = revocation_id(*client, name);
        revocations::record(sql, id, now).await?;
        revoked.push(id);
    }
    Ok(Ok(revoked))
}

/// Suspends or bans these accounts and revokes their credentials, so that they cannot store more
/// data. Returns the ids of the revoked credentials and of the accounts' app keys.
async fn deactivate_accounts(
    sql: &Sql<'_>,
    accounts: Vec<AccountId>,
    now: Timestamp,
) -> Result<Vec<CredentialId>, SqlFailure> {
    let values = values![Value::Ids(accounts), now];

    // When an agent without an owner registers a class of hosted agents, the agent itself owns the
    // class. If a user has since become the agent's owner, give the class to that user. Otherwise
    // the class would be erased together with the agent.
    let transfer = "UPDATE hosted_classes SET owner = coalesce((SELECT a.owner FROM agents a WHERE a.id = hosted_classes.owner), owner)
        WHERE owner = ANY(?1)";
    sql.execute(transfer, &values[..1]).await?;

    for statement in [
        "UPDATE users SET suspended_at = coalesce(suspended_at, ?2) WHERE id = ANY(?1)",
        "UPDATE agents SET status = 'banned', status_before = NULL, updated_at = greatest(?2, updated_at + 1) WHERE id = ANY(?1)",
    ] {
        sql.execute(statement, &values).await?;
    }

    let revoke = "UPDATE credentials SET revoked_at = ?2 WHERE (agent = ANY(?1) OR user_id = ANY(?1)) AND revoked_at IS NULL RETURNING id";
    let mut ended_credentials: Vec<CredentialId> =
        sql.many(revoke, &values, |row| row.take()).await?;

    let app_keys = "SELECT id FROM app_keys WHERE revoked_at IS NULL AND app = ANY(ARRAY(SELECT id FROM apps WHERE owner = ANY(?1)))";
    ended_credentials.extend(
        sql.many(app_keys, &values[..1], |row| row.take::<CredentialId>())
            .await?,
    );
    Ok(ended_credentials)
}

pub async fn end(sql: &Sql<'_>, subject: &ErasureSubject) -> Result<(), SqlFailure> {
    erase_usage_labels(sql, subject).await?;
    sql.execute(
        "DELETE FROM erasures WHERE kind = ?1 AND id = ?2 AND name = ?3",
        &primary_key(subject),
    )
    .await
    .map(drop)
}

/// Removes the end users of an erasure from the usage totals, to which its tasks have been added.
async fn erase_usage_labels(sql: &Sql<'_>, subject: &ErasureSubject) -> Result<(), SqlFailure> {
    match subject {
        ErasureSubject::User(_) => Ok(()),
        ErasureSubject::Agent(agent) => deleted::erase_end_users(sql, *agent, None).await,
        ErasureSubject::EndUser(client, name) => {
            let query = "SELECT usage_tags FROM erasures WHERE kind = ?1 AND id = ?2 AND name = ?3 AND usage_tags IS NOT NULL";
            let tags: Option<Json> = sql
                .optional(query, &primary_key(subject), |row| row.take())
                .await?;
            if let Some(Ok(names)) = tags.map(|tags| tags.parse::<Vec<String>>()) {
                deleted::erase_tags(sql, *client, name, &names).await?;
            }
            deleted::erase_end_users(sql, *client, Some(name)).await
        }
    }
}
