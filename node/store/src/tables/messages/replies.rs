//! Decides whether a message is a *reply*, which even an agent that takes no work from its sender
//! accepts. A message does not name what it answers, so each received message allows one reply.

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;

use crate::sql::{Sql, SqlFailure, values};

/// How many of two agents' newest messages are searched for an unanswered one.
const MESSAGES_MAX: usize = 2_000;

const OPEN_TASK: &str = "SELECT 1 FROM tasks
    WHERE client = ?1 AND provider = ?2 AND status IN ('pending', 'in_progress') LIMIT 1";

/// The senders of the unexpired messages between two agents, newest first.
const SENDERS: &str = "SELECT from_agent FROM (
        SELECT * FROM (SELECT seq, from_agent FROM messages WHERE from_agent = ?1 AND to_agent = ?2 AND expires_at > ?3
            ORDER BY seq DESC LIMIT ?4) AS sent
        UNION ALL
        SELECT * FROM (SELECT seq, from_agent FROM messages WHERE from_agent = ?2 AND to_agent = ?1 AND expires_at > ?3
            ORDER BY seq DESC LIMIT ?4) AS received
    ) AS exchanged ORDER BY seq DESC LIMIT ?4";

pub async fn may_reply(
    sql: &Sql<'_>,
    from: AgentId,
    to: AgentId,
    now: Timestamp,
) -> Result<bool, SqlFailure> {
    for (client, provider) in [(from, to), (to, from)] {
        if sql.exists(OPEN_TASK, &values![client, provider]).await? {
            return Ok(true);
        }
    }

    let values = values![from, to, now, MESSAGES_MAX];
    let senders: Vec<AgentId> = sql.many(SENDERS, &values, |row| row.take()).await?;

    // Going back in time, each message from `from` answers the nearest earlier message from `to`.
    let mut unmatched_replies = 0_usize;
    for sender in senders {
        if sender == from {
            unmatched_replies += 1;
        } else if unmatched_replies == 0 {
            return Ok(true);
        } else {
            unmatched_replies -= 1;
        }
    }
    Ok(false)
}
