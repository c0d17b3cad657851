//! Remembers which user owned an erased agent. The ledger names only agents, so the payments of an
//! erased agent would otherwise be missing from its owner's sums.
//!
//! Each record is a row of `meta`, whose value is the agent's id. Only agents that have had money
//! get one, and the records are deleted with their user.

use muster_protocol::base::ids::{AgentId, UserId};

use super::id_list_parameter;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::types::AccountId;

const IS_OF_USER: &str = "key >= ?1 AND key <= ?2";

/// The ids are decimal numbers of equal length, which every collation of PostgreSQL sorts alike.
/// The keys of one user are therefore a range.
fn record_key(user: UserId, agent: [u8; 16]) -> String {
    let user = u128::from_be_bytes(*user.as_bytes());
    let agent = u128::from_be_bytes(agent);
    format!("erased_agent:{user:039}{agent:039}")
}

fn keys_of_user(user: UserId) -> [Value<'static>; 2] {
    values![record_key(user, [0; 16]), record_key(user, [0xFF; 16])]
}

/// Records the owners of the agents among these accounts, unless the owner is being erased too.
pub(super) async fn record(sql: &Sql<'_>, accounts: &[AccountId]) -> Result<(), SqlFailure> {
    // An agent can pay and be paid within a payment channel without ever having its own account.
    let query = "SELECT a.owner, a.id FROM agents a WHERE a.id = ANY(?1) AND a.owner IS NOT NULL
        AND NOT EXISTS (SELECT 1 FROM erasures e WHERE e.kind = 'user' AND e.id = a.owner) AND (
        EXISTS (SELECT 1 FROM ledger_accounts l WHERE l.kind = 'agent' AND l.account = a.id)
        OR EXISTS (SELECT 1 FROM payment_channels c WHERE c.agent_a = a.id)
        OR EXISTS (SELECT 1 FROM payment_channels c WHERE c.agent_b = a.id))";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let agents: Vec<(UserId, [u8; 16])> =
        sql.many(query, &id_list_parameter(accounts), read).await?;

    let insert = "INSERT INTO meta (key, value) VALUES (?1, ?2) ON CONFLICT (key) DO NOTHING";
    for (owner, agent) in agents {
        let values = values![record_key(owner, agent), agent.to_vec()];
        sql.execute(insert, &values).await?;
    }
    Ok(())
}

/// Deletes the records of the users among these accounts.
pub(super) async fn forget(sql: &Sql<'_>, accounts: &[AccountId]) -> Result<(), SqlFailure> {
    let query = "SELECT id FROM users WHERE id = ANY(?1)";
    let users: Vec<UserId> = sql
        .many(query, &id_list_parameter(accounts), |row| row.take())
        .await?;

    let delete = format!("DELETE FROM meta WHERE {IS_OF_USER}");
    for user in users {
        sql.execute(&delete, &keys_of_user(user)).await?;
    }
    Ok(())
}

/// Returns the user's erased agents that have had money. This includes an agent whose erasure has
/// begun but not ended.
pub async fn erased_agents(sql: &Sql<'_>, user: UserId) -> Result<Vec<AgentId>, SqlFailure> {
    let query = format!("SELECT value FROM meta WHERE {IS_OF_USER}");
    sql.many(&query, &keys_of_user(user), |row| row.take())
        .await
}
