//! Finds an agent's *invitations*: the price negotiations and payment channels that are waiting for
//! the agent's response. `agent_a` opens a payment channel, and `agent_b` must accept it.
//!
//! The query runs whenever a client joins the topic `agent:<id>`. It is therefore a single
//! statement that reads no documents.

use std::sync::LazyLock;

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;

use crate::sql::{Row, SqlFailure, transaction, values};
use crate::types::Invitation;
use crate::{Store, StoreResult};

/// The query for the negotiations and payment channels that are waiting for an agent's response.
/// Each subquery has its own limit. Otherwise, strangers could fill the result with offers, and the
/// agent would not learn that one of its payment channels is closing.
///
/// Within a subquery, the owners of the other agents take turns, so that one owner's offers cannot
/// hide everybody else's.
///
/// Channel statuses are tested with `<>` rather than `=`. With `=`, the planner might scan the
/// index by status, which covers the channels of all agents.
///
/// The result has two columns: a flag that is true for a payment channel, and the id.
static INVITATIONS_QUERY: LazyLock<String> = LazyLock::new(|| {
    let by_turns = |other_agent: &str, deadline: &str| {
        let owner = format!(
            "coalesce((SELECT a.owner FROM agents a WHERE a.id = {other_agent}), {other_agent})"
        );
        format!(
            "row_number() OVER (PARTITION BY {owner} ORDER BY {deadline} DESC), {deadline} DESC"
        )
    };

    let mut parts = Vec::new();
    for (role, other_role) in [("provider", "client"), ("client", "provider")] {
        let order = by_turns(other_role, "expires_at");
        parts.push(format!(
            "SELECT * FROM (SELECT false, id FROM negotiations INDEXED BY negotiations_open_of_{role}
            WHERE status = 'open' AND {role} = ?1 AND expires_at > ?2 AND {role}_has_offered = false
            ORDER BY {order} LIMIT ?3) AS part"
        ));
    }

    // Only the last of these groups holds channels that the agent has not agreed to.
    let offered_channels_order = by_turns("agent_a", "due_at");
    for (side, other_status, order) in [
        ("agent_a", "pending", "due_at DESC"),
        ("agent_b", "pending", "due_at DESC"),
        ("agent_b", "open", offered_channels_order.as_str()),
    ] {
        parts.push(format!(
            "SELECT * FROM (SELECT true, id FROM payment_channels
            WHERE {side} = ?1 AND due_at > ?2 AND status <> '{other_status}' ORDER BY {order} LIMIT ?3) AS part"
        ));
    }

    parts.join(" UNION ALL ")
});

fn read_invitation(row: &mut Row<'_>) -> Result<Invitation, SqlFailure> {
    let is_channel: bool = row.take()?;
    Ok(if is_channel {
        Invitation::Channel(row.take()?)
    } else {
        Invitation::Negotiation(row.take()?)
    })
}

impl Store {
    /// Returns the negotiations and payment channels that may be waiting for this agent, and whose
    /// deadline is after `now`.
    ///
    /// An agent can be on either side of a negotiation or a payment channel, which makes four
    /// groups of results. `limit` applies to each group separately. If a group exceeds the limit,
    /// the latest deadlines come first, and the owners that have sent the invitations take turns.
    pub async fn invitations(
        &self,
        agent: AgentId,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<Invitation>> {
        self.read_shared(transaction!(|sql| {
            sql.many(
                &INVITATIONS_QUERY,
                &values![agent, now, limit],
                read_invitation,
            )
            .await
        }))
        .await
    }
}
