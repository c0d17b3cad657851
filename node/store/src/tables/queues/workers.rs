//! Reads the agents that work on tasks, and their claims.
//!
//! A claim that was made over a socket lasts while the worker is connected. The column
//! `work.holder` then names the server process that has the socket, and the table `holders` records
//! when each process was last seen. A claim without a socket is called a *lease*, and the worker
//! must renew it.
//!
//! A job is a *suspect* if it may have crashed an earlier worker. Its `suspect_limit` restricts how
//! many jobs may run in the same worker. A [`WorkerLoad`] summarizes one worker's jobs and their
//! suspect limits.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::ids::{AgentId, TaskId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::matching::CandidateAgent;
use muster_protocol::tasks::lifecycle::state::JobState;
use muster_protocol::tasks::lifecycle::suspects::WorkerLoad;
use muster_protocol::tasks::record::queue_record::QueueAudience;
use smol_str::SmolStr;

use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::agents::{COLUMNS, read_agent};
use crate::tables::tasks::damaged;
use crate::tables::tasks::jobs::locks::{IN_PROGRESS, is_renewable};
use crate::types::OrphanedClaim;

const TEAM_WORKERS: &str = "team_workers JOIN team_members USING (agent, team)";

/// Reads the facts that decide which tasks these agents may claim. For each agent, these are its
/// account, its teams, and the agents that it blocks or that block it. Also reads whether the agent
/// is barred because it has lost too many claims (`work_strikes`).
pub async fn candidates(
    sql: &Sql<'_>,
    agents: &[AgentId],
    now: Timestamp,
) -> Result<HashMap<AgentId, CandidateAgent>, SqlFailure> {
    if agents.is_empty() {
        return Ok(HashMap::new());
    }

    let values = [Value::ids(agents.iter().copied()), now.into()];
    // The last two columns say whether the agent has any teams or blocks, and whether it has submitted
    // a pending task. Each of these needs another query.
    let agents_query = format!(
        "SELECT {}, (SELECT count(*) FROM work_strikes WHERE agent = agents.id AND barred_until > ?2),
            coalesce((SELECT 1 FROM team_workers WHERE agent = agents.id LIMIT 1),
                (SELECT 1 FROM blocks WHERE agent = agents.id LIMIT 1), (SELECT 1 FROM blocks WHERE other = agents.id LIMIT 1), 0),
            (SELECT 1 FROM tasks INDEXED BY tasks_by_client_status WHERE client = agents.id AND status = 'pending'
                ORDER BY client, status, id LIMIT 1) IS NOT NULL
        FROM agents WHERE id = ANY(?1)",
        *COLUMNS
    );

    let read = |row: &mut Row<'_>| {
        let candidate = CandidateAgent {
            agent: read_agent(row)?,
            is_barred: row.take()?,
            teams: Vec::new(),
            blocked: HashSet::new(),
            sole_capabilities: Vec::new(),
        };
        Ok((candidate, row.take::<bool>()?, row.take::<bool>()?))
    };
    let records = sql.many(&agents_query, &values, read).await?;
    let has_teams_or_blocks = records.iter().any(|(_, has_any, _)| *has_any);
    let mut candidates_by_id = HashMap::new();
    let mut clients = Vec::new();
    for (candidate, _, has_pending_task) in records {
        clients.extend(has_pending_task.then_some(candidate.agent.id));
        candidates_by_id.insert(candidate.agent.id, candidate);
    }

    for (agent, capability) in sole_capabilities(sql, clients).await? {
        if let Some(candidate) = candidates_by_id.get_mut(&agent) {
            candidate.sole_capabilities.push(capability);
        }
    }

    if !has_teams_or_blocks {
        return Ok(candidates_by_id);
    }

    let relations_query = format!(
        "SELECT agent, team, NULL::uuid FROM {TEAM_WORKERS} WHERE agent = ANY(?1)
        UNION ALL SELECT agent, NULL, other FROM blocks WHERE agent = ANY(?1) AND (until IS NULL OR until > ?2)
        UNION ALL SELECT other, NULL, agent FROM blocks WHERE other = ANY(?1) AND (until IS NULL OR until > ?2)"
    );
    let read_relation = |row: &mut Row<'_>| {
        Ok((
            row.take::<AgentId>()?,
            row.take::<Option<TeamId>>()?,
            row.take::<Option<AgentId>>()?,
        ))
    };

    for (agent, team, blocked) in sql.many(&relations_query, &values, read_relation).await? {
        if let Some(candidate) = candidates_by_id.get_mut(&agent) {
            candidate.teams.extend(team);
            candidate.blocked.extend(blocked);
        }
    }

    Ok(candidates_by_id)
}

/// Returns the capabilities of these agents that no other active agent of the same owner has.
async fn sole_capabilities(
    sql: &Sql<'_>,
    agents: Vec<AgentId>,
) -> Result<Vec<(AgentId, String)>, SqlFailure> {
    if agents.is_empty() {
        return Ok(Vec::new());
    }

    let query = "SELECT own.agent, own.folded FROM agent_capabilities own WHERE own.agent = ANY(?1) AND (
        SELECT 1 FROM agents other WHERE other.owner = (SELECT a.owner FROM agents a WHERE a.id = own.agent)
            AND other.id <> own.agent AND other.status = 'active'
            AND (SELECT 1 FROM agent_capabilities c WHERE c.folded = own.folded AND c.agent = other.id LIMIT 1) IS NOT NULL
        LIMIT 1) IS NULL";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    sql.many(query, &[Value::ids(agents)], read).await
}

/// Returns those of the agents that belong to the audience, which is the set of agents that a queue
/// is open to.
pub async fn agents_in_audience(
    sql: &Sql<'_>,
    audience: QueueAudience,
    agents: &[AgentId],
) -> Result<Vec<AgentId>, SqlFailure> {
    let (query, audience_id) = match audience {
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

    sql.many(
        &query,
        &[audience_id, Value::ids(agents.iter().copied())],
        |row| row.take(),
    )
    .await
}

/// Returns the id, provider (the claiming agent) and capability of each task that these agents have
/// claimed. Tasks from an agent's own queue, whose `lane` is the agent's id, are left out.
pub async fn claims_of(
    sql: &Sql<'_>,
    agents: &[AgentId],
) -> Result<Vec<(TaskId, AgentId, String)>, SqlFailure> {
    let query =
        "SELECT id, provider, capability FROM tasks WHERE provider = ANY(?1) AND status = 'in_progress'
        AND provider <> (SELECT lane FROM work WHERE work.id = tasks.id)";
    sql.many(query, &[Value::ids(agents.iter().copied())], |row| {
        Ok((row.take()?, row.take()?, row.take()?))
    })
    .await
}

pub async fn agents_with_capability(
    sql: &Sql<'_>,
    normalized_capability: &str,
    limit: usize,
) -> Result<Vec<AgentId>, SqlFailure> {
    let query = "SELECT agent FROM agent_capabilities WHERE folded = ?1 LIMIT ?2";
    let parameters = values![normalized_capability, limit];
    sql.many(query, &parameters, |row| row.take()).await
}

/// Returns those of the agents that hold a lease. A task that an agent runs without asking for a
/// claim does not count, because it does not show that the agent is alive.
pub async fn agents_with_leases(
    sql: &Sql<'_>,
    agents: &[AgentId],
) -> Result<Vec<AgentId>, SqlFailure> {
    let query = format!(
        "SELECT (SELECT provider FROM tasks WHERE tasks.id = work.id) FROM work
        WHERE id = ANY(ARRAY({IN_PROGRESS})) AND phase = 'claimed' AND holder IS NULL AND {} GROUP BY 1",
        is_renewable("work")
    );
    let parameters = [Value::ids(agents.iter().copied())];
    sql.many(&query, &parameters, |row| row.take()).await
}

/// Returns the tasks that an agent has claimed on this socket, each with its attempt number.
pub async fn claims_of_socket(
    sql: &Sql<'_>,
    agent: AgentId,
    socket: u64,
) -> Result<Vec<(TaskId, u32)>, SqlFailure> {
    let query = format!(
        "SELECT id, state FROM work WHERE id = ANY(ARRAY({IN_PROGRESS})) AND phase = 'claimed' AND socket = ?2"
    );
    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        Ok((id, damaged::read_work_state(row.cell()?, id)?.attempt))
    };
    let values = [Value::ids([agent]), socket.cast_signed().into()];
    sql.many(&query, &values, read).await
}

/// Counts each agent's claims, except the unlimited ones, which occupy none of its workers.
pub async fn count_claims(
    sql: &Sql<'_>,
    agents: Vec<AgentId>,
) -> Result<Vec<(AgentId, usize)>, SqlFailure> {
    if agents.is_empty() {
        return Ok(Vec::new());
    }

    let query = format!(
        "SELECT (SELECT provider FROM tasks WHERE tasks.id = work.id), count(*) FROM work
        WHERE id = ANY(ARRAY({IN_PROGRESS})) AND phase = 'claimed' AND {} GROUP BY 1",
        is_renewable("work")
    );
    sql.many(&query, &[Value::ids(agents)], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

/// Returns the combined load of the jobs that an agent has claimed with leases. A lease is a claim
/// that is not tied to a socket, and that the worker must renew.
pub async fn leased_load(sql: &Sql<'_>, agent: AgentId) -> Result<WorkerLoad, SqlFailure> {
    let query = format!(
        "SELECT id, state FROM work WHERE id = ANY(ARRAY({IN_PROGRESS})) AND phase = 'claimed' AND holder IS NULL AND {}",
        is_renewable("work")
    );
    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        Ok(damaged::read_work_state(row.cell()?, id)?.suspect_limit())
    };
    Ok(WorkerLoad::from_suspect_limits(
        sql.many(&query, &[Value::ids([agent])], read).await?,
    ))
}

/// A row of `holders`: a server process whose connected workers may have claims.
pub struct ServerProcessRow {
    id: i64,
    seen_at: i64,
}

/// Returns the dead server processes and their orphaned claims. A process is dead if it has not
/// been seen since `before`, or if it is an earlier run of this node.
pub async fn find_orphaned_claims(
    sql: &Sql<'_>,
    own_process_id: u64,
    before: Timestamp,
    node_name: &SmolStr,
    limit: usize,
) -> Result<(Vec<ServerProcessRow>, Vec<OrphanedClaim>), SqlFailure> {
    let dead_query = "SELECT id, seen_at FROM holders WHERE id <> ?1 AND (seen_at < ?2 OR node = ?3) ORDER BY id";
    let read_process = |row: &mut Row<'_>| {
        Ok(ServerProcessRow {
            id: row.take()?,
            seen_at: row.take()?,
        })
    };
    let dead_processes = sql
        .many(
            dead_query,
            &values![own_process_id, before, node_name.as_str()],
            read_process,
        )
        .await?;
    if dead_processes.is_empty() {
        return Ok((dead_processes, Vec::new()));
    }

    let query =
        "SELECT id, holder, state FROM work WHERE holder = ANY(?1) AND holder IS NOT NULL LIMIT ?2";
    let values = [
        Value::Ints(dead_processes.iter().map(|process| process.id).collect()),
        limit.into(),
    ];

    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        Ok((id, row.take()?, damaged::read_work_state(row.cell()?, id)?))
    };
    let claims: Vec<(TaskId, u64, JobState)> = sql.many(query, &values, read).await?;

    // Add up the claims of each socket. Each orphaned claim is returned together with the total
    // load of its socket.
    let socket_of = |work: &JobState| work.claim.and_then(|claim| claim.socket);
    let mut load_by_socket: HashMap<Option<u64>, WorkerLoad> = HashMap::new();
    for (_, _, work) in &claims {
        let load = load_by_socket.entry(socket_of(work)).or_default();
        *load = load.with_job(work.suspect_limit());
    }

    let orphan = |(task, holder, work)| OrphanedClaim {
        task,
        holder_id: holder,
        load: load_by_socket[&socket_of(&work)],
    };
    Ok((dead_processes, claims.into_iter().map(orphan).collect()))
}

/// Deletes the rows of dead processes, unless a process has been seen again in the meantime.
pub async fn delete_dead_processes(
    sql: &Sql<'_>,
    processes: &[ServerProcessRow],
) -> Result<(), SqlFailure> {
    let rows: Vec<_> = processes
        .iter()
        .map(|process| Vec::from(values![process.id, process.seen_at]))
        .collect();
    sql.execute_for_each("DELETE FROM holders WHERE id = ?1 AND seen_at = ?2", &rows)
        .await
        .map(drop)
}
