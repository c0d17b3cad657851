//! The negotiations and payment channels that wait for an agent. Every join of `agent:<id>` runs
//! this one statement, so it reads as little as it can, and a damaged record cannot fail it.

use std::sync::LazyLock;

use async_trait::async_trait;
use muster_actors::ports::store::StoreResult;
use muster_actors::ports::store::invitations::{Invitation, InvitationStore};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::money::negotiation::Offer;

use crate::SqlStore;
use crate::sql::{Failure, Row, transaction, values};
use crate::tables::json_markers;

/// Each part has its own limit, so that strangers' offers cannot hide a channel that is being
/// closed. The channels' statuses are inequalities, which keeps the planners from using the index
/// of all agents' channels by status.
///
/// The columns are whether the row is a channel, its id, and the offers of a negotiation in which
/// the agent may have made one.
static WAITING: LazyLock<String> = LazyLock::new(|| {
    let may_have_own_offer = json_markers::preselect("offers", "?4");
    let has_no_own_offer = format!("NOT ({may_have_own_offer})");

    let mut parts = Vec::new();
    for role in ["provider", "client"] {
        for (offers, condition) in [
            ("NULL::text", &has_no_own_offer),
            ("offers", &may_have_own_offer),
        ] {
            parts.push(format!(
                "SELECT * FROM (SELECT false, id, {offers} FROM negotiations INDEXED BY negotiations_open_of_{role}
                WHERE status = 'open' AND {role} = ?1 AND expires_at > ?2 AND {condition} ORDER BY expires_at DESC LIMIT ?3) AS part"
            ));
        }
    }

    for (side, other_status) in [
        ("agent_a", "pending"),
        ("agent_b", "pending"),
        ("agent_b", "open"),
    ] {
        parts.push(format!(
            "SELECT * FROM (SELECT true, id, NULL::text FROM payment_channels
            WHERE {side} = ?1 AND due_at > ?2 AND status <> '{other_status}' ORDER BY due_at DESC LIMIT ?3) AS part"
        ));
    }

    parts.join(" UNION ALL ")
});

/// Reads a row of [`WAITING`]. A negotiation is left out once the agent has made an offer.
fn read_invitation(row: &mut Row<'_>, agent: AgentId) -> Result<Option<Invitation>, Failure> {
    let is_channel: bool = row.take()?;
    if is_channel {
        return Ok(Some(Invitation::Channel(row.take()?)));
    }

    let negotiation_id = row.take()?;
    let offers: Vec<Offer> = serde_json::from_slice(row.cell()?.bytes()).unwrap_or_default();
    if offers.iter().any(|offer| offer.agent_id == agent) {
        return Ok(None);
    }
    Ok(Some(Invitation::Negotiation(negotiation_id)))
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
            let parameters = values![agent, now, limit, json_markers::offer_marker(agent)];
            let rows = sql
                .many_with(&WAITING, &parameters, |row| read_invitation(row, agent))
                .await?;
            Ok(rows.into_iter().flatten().collect())
        }))
        .await
    }
}
