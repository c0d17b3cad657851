//! Queue workers, and the nodes on which their sockets hold claims.

use std::collections::{HashMap, HashSet};

use muster_actors::ports::store::Orphan;
use muster_protocol::base::ids::{AgentId, TaskId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::matching::Candidate;
use muster_protocol::tasks::lifecycle::state::Work;
use muster_protocol::tasks::lifecycle::suspects::Load;
use muster_protocol::tasks::record::terms::QueueAudience;
use smol_str::SmolStr;

use crate::sql::{Failure, Row, Sql, Value, values};
use crate::tables::agents::{COLUMNS, read_agent};
use crate::tables::tasks::damaged;
use crate::tables::tasks::jobs::locks::IN_PROGRESS;

const TEAM_WORKERS: &str = "team_workers JOIN team_members USING (agent, team)";

pub async fn candidates(
    sql: &Sql<'_>,
    agents: &[AgentId],
    now: Timestamp,
) -> Result<HashMap<AgentId, Candidate>, Failure> {
    if agents.is_empty() {
        return Ok(HashMap::new());
    }

    let values = [Value::ids(agents.iter().copied()), now.into()];
    let records = format!(
        "SELECT {}, (SELECT count(*) FROM work_strikes WHERE agent = agents.id AND barred_until > ?2),
            coalesce((SELECT 1 FROM team_workers WHERE agent = agents.id LIMIT 1),
                (SELECT 1 FROM blocks WHERE agent = agents.id LIMIT 1), (SELECT 1 FROM blocks WHERE other = agents.id LIMIT 1), 0)
        FROM agents WHERE id = ANY(?1)",
        *COLUMNS
    );

    let read = |row: &mut Row<'_>| {
        let candidate = Candidate {
            agent: read_agent(row)?,
            is_barred: row.take()?,
            teams: Vec::new(),
            blocked: HashSet::new(),
        };
        Ok((candidate, row.take::<bool>()?))
    };
    let records = sql.many(&records, &values, read).await?;
    let has_teams_or_blocks = records.iter().any(|(_, has_any)| *has_any);
    let mut found: HashMap<AgentId, Candidate> = records
        .into_iter()
        .map(|(candidate, _)| (candidate.agent.id, candidate))
        .collect();

    if !has_teams_or_blocks {
        return Ok(found);
    }

    let ties = format!(
        "SELECT agent, team, NULL::uuid FROM {TEAM_WORKERS} WHERE agent = ANY(?1)
        UNION ALL SELECT agent, NULL, other FROM blocks WHERE agent = ANY(?1) AND (until IS NULL OR until > ?2)
        UNION ALL SELECT other, NULL, agent FROM blocks WHERE other = ANY(?1) AND (until IS NULL OR until > ?2)"
    );
    let read_tie = |row: &mut Row<'_>| {
        Ok((
            row.take::<AgentId>()?,
            row.take::<Option<TeamId>>()?,
            row.take::<Option<AgentId>>()?,
        ))
    };

    for (agent, team, blocked) in sql.many(&ties, &values, read_tie).await? {
        if let Some(candidate) = found.get_mut(&agent) {
            candidate.teams.extend(team);
            candidate.blocked.extend(blocked);
        }
    }

    Ok(found)
}

pub async fn within(
    sql: &Sql<'_>,
    audience: QueueAudience,
    agents: &[AgentId],
) -> Result<Vec<AgentId>, Failure> {
    let (list, of) = match audience {
        QueueAudience::Anybody => return Ok(agents.to_vec()),
        QueueAudience::Provider(provider) | QueueAudience::Handler(provider) => {
            return Ok(agents
                .iter()
                .copied()
                .filter(|agent| *agent == provider)
                .collect());
        }
        QueueAudience::Owner(user) => (
            "SELECT id FROM agents WHERE owner = ?1 AND id = ANY(?2)".into(),
            user.into(),
        ),
        QueueAudience::Team(team) => (
            format!("SELECT agent FROM {TEAM_WORKERS} WHERE team = ?1 AND agent = ANY(?2)"),
            team.into(),
        ),
    };

    sql.many(&list, &[of, Value::ids(agents.iter().copied())], |row| {
        row.take()
    })
    .await
}

pub async fn claims_of(
    sql: &Sql<'_>,
    agents: &[AgentId],
) -> Result<Vec<(TaskId, AgentId, String)>, Failure> {
    let list =
        "SELECT id, provider, capability FROM tasks WHERE provider = ANY(?1) AND status = 'in_progress'
        AND provider <> (SELECT lane FROM work WHERE work.id = tasks.id)";
    sql.many(list, &[Value::ids(agents.iter().copied())], |row| {
        Ok((row.take()?, row.take()?, row.take()?))
    })
    .await
}

pub async fn count_claims(
    sql: &Sql<'_>,
    agents: Vec<AgentId>,
) -> Result<Vec<(AgentId, usize)>, Failure> {
    if agents.is_empty() {
        return Ok(Vec::new());
    }

    let count = format!(
        "SELECT (SELECT provider FROM tasks WHERE tasks.id = work.id), count(*) FROM work
        WHERE id = ANY(ARRAY({IN_PROGRESS})) AND phase = 'claimed' GROUP BY 1"
    );
    sql.many(&count, &[Value::ids(agents)], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

/// What an agent holds under leases.
pub async fn leased_load(sql: &Sql<'_>, agent: AgentId) -> Result<Load, Failure> {
    let list = format!(
        "SELECT id, state FROM work WHERE id = ANY(ARRAY({IN_PROGRESS})) AND phase = 'claimed' AND holder IS NULL"
    );
    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        Ok(damaged::work(row.cell()?, id)?.suspect_limit())
    };
    Ok(Load::of(
        sql.many(&list, &[Value::ids([agent])], read).await?,
    ))
}

/// A holder, and when it was last seen.
type Holder = (i64, i64);

/// Dead holders and their claims.
pub async fn orphans(
    sql: &Sql<'_>,
    me: u64,
    before: Timestamp,
    name: &SmolStr,
    limit: usize,
) -> Result<(Vec<Holder>, Vec<Orphan>), Failure> {
    let dead = "SELECT id, seen_at FROM holders WHERE id <> ?1 AND (seen_at < ?2 OR node = ?3) ORDER BY id";
    let dead: Vec<Holder> = sql
        .many(dead, &values![me, before, name.as_str()], |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;
    if dead.is_empty() {
        return Ok((dead, Vec::new()));
    }

    let list =
        "SELECT id, holder, state FROM work WHERE holder = ANY(?1) AND holder IS NOT NULL LIMIT ?2";
    let values = [
        Value::Ints(dead.iter().map(|(id, _)| *id).collect()),
        limit.into(),
    ];

    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        Ok((id, row.take()?, damaged::work(row.cell()?, id)?))
    };
    let claims: Vec<(TaskId, u64, Work)> = sql.many(list, &values, read).await?;
    let socket = |work: &Work| work.claim.and_then(|claim| claim.socket);
    let mut loads: HashMap<Option<u64>, Load> = HashMap::new();

    for (_, _, work) in &claims {
        let load = loads.entry(socket(work)).or_default();
        *load = load.with(work.suspect_limit());
    }

    let orphan = |(task, holder, work)| Orphan {
        task,
        holder,
        load: loads[&socket(&work)],
    };
    Ok((dead, claims.into_iter().map(orphan).collect()))
}

/// Deletes holders, except those seen again since.
pub async fn forget_holders(sql: &Sql<'_>, holders: &[Holder]) -> Result<(), Failure> {
    let rows: Vec<_> = holders
        .iter()
        .map(|(id, seen_at)| Vec::from(values![*id, *seen_at]))
        .collect();
    sql.each("DELETE FROM holders WHERE id = ?1 AND seen_at = ?2", &rows)
        .await
        .map(drop)
}
