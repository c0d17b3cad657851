//! The negotiations and payment channels that wait for an agent. Every join of `agent:<id>` runs
//! this one statement. It reads only ids, so that it stays small and a damaged record cannot fail
//! it.

use async_trait::async_trait;
use muster_actors::ports::store::StoreResult;
use muster_actors::ports::store::invitations::{Invitation, InvitationStore};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;

use crate::SqlStore;
use crate::sql::{Failure, Row, transaction, values};

/// Each part has its own limit, so that strangers' offers cannot hide a channel that is being
/// closed. The channels' statuses are inequalities, which keeps the planners from using the index
/// of all agents' channels by status.
const WAITING: &str = "SELECT * FROM (SELECT 0::bigint, id FROM negotiations INDEXED BY negotiations_open_of_provider
        WHERE status = 'open' AND provider = ?1 AND expires_at > ?2 AND offers NOT LIKE ?4 ORDER BY expires_at DESC LIMIT ?3) AS part
    UNION ALL SELECT * FROM (SELECT 0::bigint, id FROM negotiations INDEXED BY negotiations_open_of_client
        WHERE status = 'open' AND client = ?1 AND expires_at > ?2 AND offers NOT LIKE ?4 ORDER BY expires_at DESC LIMIT ?3) AS part
    UNION ALL SELECT * FROM (SELECT 1::bigint, id FROM payment_channels
        WHERE agent_a = ?1 AND due_at > ?2 AND status <> 'pending' ORDER BY due_at DESC LIMIT ?3) AS part
    UNION ALL SELECT * FROM (SELECT 1::bigint, id FROM payment_channels
        WHERE agent_b = ?1 AND due_at > ?2 AND status <> 'pending' ORDER BY due_at DESC LIMIT ?3) AS part
    UNION ALL SELECT * FROM (SELECT 1::bigint, id FROM payment_channels
        WHERE agent_b = ?1 AND due_at > ?2 AND status <> 'open' ORDER BY due_at DESC LIMIT ?3) AS part";

fn read(row: &mut Row<'_>) -> Result<Invitation, Failure> {
    Ok(match row.take::<i64>()? {
        0 => Invitation::Negotiation(row.take()?),
        _ => Invitation::Channel(row.take()?),
    })
}

#[async_trait]
impl InvitationStore for SqlStore {
    async fn invitations(
        &self,
        agent: AgentId,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<Invitation>> {
        self.read_shared(transaction!(|sql| {
            let own_offer = format!(r#"%"agent_id":"{agent}"%"#);
            sql.many(WAITING, &values![agent, now, limit, own_offer], read)
                .await
        }))
        .await
    }
}
