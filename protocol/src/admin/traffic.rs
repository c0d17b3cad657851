//! Sums the traffic of a whole server by pair of agents, and picks the part that one map shows.
//!
//! *Traffic* is hires, messages and payments. A *line* is the traffic from one agent to another,
//! and its *activity* is its number of events. Agents and lines refer to each other by their
//! positions in the graph's lists, so that picking a map needs few hash lookups.

pub mod period;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use super::map::{AGENTS_MAX, MapLine, MapOmissions, Traffic};
use crate::base::ids::AgentId;
use crate::tasks::record::NOBODY;

/// A map has at most this many lines for each agent that it has room for.
const LINES_PER_AGENT: usize = 4;

type AgentIndex = usize;
type LineIndex = usize;

/// An agent with the sums of its lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgentTraffic {
    pub id: AgentId,
    pub sent: Traffic,
    pub received: Traffic,
}

impl AgentTraffic {
    #[must_use]
    pub fn idle(id: AgentId) -> Self {
        Self {
            id,
            sent: Traffic::default(),
            received: Traffic::default(),
        }
    }

    const fn activity(&self) -> u64 {
        self.sent.activity() + self.received.activity()
    }
}

struct GraphAgent {
    sums: AgentTraffic,
    /// The lines from and to the agent. Ranking puts the busiest first. A line stays here even if all
    /// of its traffic is taken out again.
    lines: Vec<LineIndex>,
}

struct GraphLine {
    from: AgentIndex,
    to: AgentIndex,
    traffic: Traffic,
}

impl GraphLine {
    const fn has_traffic(&self) -> bool {
        self.traffic.activity() > 0
    }

    const fn other_end(&self, agent: AgentIndex) -> AgentIndex {
        if self.from == agent {
            self.to
        } else {
            self.from
        }
    }
}

/// The traffic that has been counted so far.
#[derive(Default)]
pub struct TrafficGraph {
    agents: Vec<GraphAgent>,
    agents_by_id: HashMap<AgentId, AgentIndex>,
    lines: Vec<GraphLine>,
    lines_by_ends: HashMap<(AgentIndex, AgentIndex), LineIndex>,
    /// The number of lines that have traffic.
    line_count: usize,
    totals: Traffic,
}

/// Only traffic between two different agents counts. That leaves out a task that has no provider,
/// and the task in which an agent handles a message.
fn is_between_agents(line: &MapLine) -> bool {
    line.from != line.to && line.from != NOBODY && line.to != NOBODY
}

impl TrafficGraph {
    pub fn count_all(&mut self, lines: &[MapLine]) {
        for line in lines.iter().filter(|line| is_between_agents(line)) {
            self.change_line(line, Traffic::include);
        }
    }

    /// Includes or excludes traffic in every sum that it belongs to, and returns the ends of its line.
    fn change_line(
        &mut self,
        change: &MapLine,
        apply: fn(&mut Traffic, &Traffic),
    ) -> [AgentIndex; 2] {
        let from = self.find_or_add_agent(change.from);
        let to = self.find_or_add_agent(change.to);
        let new_line = self.lines.len();
        let line = *self.lines_by_ends.entry((from, to)).or_insert(new_line);
        if line == new_line {
            let traffic = Traffic::default();
            self.lines.push(GraphLine { from, to, traffic });
            self.agents[from].lines.push(line);
            self.agents[to].lines.push(line);
        }

        let line = &mut self.lines[line];
        self.line_count -= usize::from(line.has_traffic());
        apply(&mut line.traffic, &change.traffic);
        self.line_count += usize::from(line.has_traffic());

        apply(&mut self.agents[from].sums.sent, &change.traffic);
        apply(&mut self.agents[to].sums.received, &change.traffic);
        apply(&mut self.totals, &change.traffic);
        [from, to]
    }

    fn find_or_add_agent(&mut self, id: AgentId) -> AgentIndex {
        *self.agents_by_id.entry(id).or_insert_with(|| {
            self.agents.push(GraphAgent {
                sums: AgentTraffic::idle(id),
                lines: Vec::new(),
            });
            self.agents.len() - 1
        })
    }

    #[must_use]
    pub const fn line_count(&self) -> usize {
        self.line_count
    }

    /// Ends the count, and sorts the agents and their lines once for all maps.
    #[must_use]
    pub fn rank(mut self) -> RankedTraffic {
        for agent in 0..self.agents.len() {
            self.sort_lines_of(agent);
        }

        let mut ranked = RankedTraffic {
            graph: self,
            busiest_agents: Vec::new(),
            agent_count: 0,
        };
        ranked.rank_agents();
        ranked
    }

    fn sort_lines_of(&mut self, agent: AgentIndex) {
        let lines = &mut self.agents[agent].lines;
        lines.sort_by_key(|line| Reverse(self.lines[*line].traffic.activity()));
    }

    /// Returns a flag for each agent of the graph, which says whether the agent is among `ids`.
    fn mark(&self, ids: &[AgentId]) -> Vec<bool> {
        let mut marks = vec![false; self.agents.len()];
        for id in ids {
            if let Some(agent) = self.agents_by_id.get(id) {
                marks[*agent] = true;
            }
        }
        marks
    }
}

/// Says which lines a map is about. A line must have an end in each list that is given.
#[derive(Clone, Debug, Default)]
pub struct MapScope {
    /// The agents of the user who asks, or `None` for the operator.
    pub owned: Option<Vec<AgentId>>,
    /// The agents that were searched for, or `None` without a search.
    pub searched: Option<Vec<AgentId>>,
}

/// The agents and lines of one map.
#[derive(Debug)]
pub struct MapSelection {
    pub agents: Vec<AgentTraffic>,
    pub lines: Vec<MapLine>,
    pub totals: Traffic,
    pub omitted: MapOmissions,
}

/// The lines of a [`MapScope`], with its lists turned into a flag for each agent.
struct LineFilter {
    owned: Option<Vec<bool>>,
    searched: Option<Vec<bool>>,
}

impl LineFilter {
    fn touches(marks: Option<&[bool]>, line: &GraphLine) -> bool {
        marks.is_none_or(|marks| marks[line.from] || marks[line.to])
    }

    fn is_visible(&self, line: &GraphLine) -> bool {
        Self::touches(self.owned.as_deref(), line)
    }

    fn matches(&self, line: &GraphLine) -> bool {
        line.has_traffic() && self.is_visible(line) && Self::touches(self.searched.as_deref(), line)
    }
}

/// A summary of the lines that match a filter.
struct MatchingTraffic {
    /// The busiest ends of those lines, in order. There are no more than fit on the map.
    busiest_agents: Vec<AgentIndex>,
    agent_count: usize,
    line_count: usize,
    totals: Traffic,
}

/// Keeps the first `limit` agents in the order of `rank`, and sorts only those.
fn keep_first<Rank: Ord>(
    agents: &mut Vec<AgentIndex>,
    limit: usize,
    rank: impl Fn(&AgentIndex) -> Rank,
) {
    if agents.len() > limit {
        agents.select_nth_unstable_by_key(limit, &rank);
        agents.truncate(limit);
    }
    agents.sort_by_key(rank);
}

/// A finished count, from which maps are picked.
pub struct RankedTraffic {
    graph: TrafficGraph,
    /// As many agents as fit on the largest map.
    busiest_agents: Vec<AgentIndex>,
    /// The number of agents that have traffic.
    agent_count: usize,
}

impl RankedTraffic {
    /// Takes out lines that were counted before, and counts others in their place.
    pub fn replace(&mut self, old_lines: &[MapLine], new_lines: &[MapLine]) {
        let mut changed_agents = HashSet::new();
        for line in old_lines.iter().filter(|line| is_between_agents(line)) {
            changed_agents.extend(self.graph.change_line(line, Traffic::exclude));
        }
        for line in new_lines.iter().filter(|line| is_between_agents(line)) {
            changed_agents.extend(self.graph.change_line(line, Traffic::include));
        }

        for agent in changed_agents {
            self.graph.sort_lines_of(agent);
        }
        self.rank_agents();
    }

    fn rank_agents(&mut self) {
        let agents = &self.graph.agents;
        let activities: Vec<u64> = agents.iter().map(|agent| agent.sums.activity()).collect();
        let mut active_agents: Vec<AgentIndex> = (0..agents.len()).collect();
        active_agents.retain(|agent| activities[*agent] > 0);
        self.agent_count = active_agents.len();

        let rank = |agent: &AgentIndex| (Reverse(activities[*agent]), agents[*agent].sums.id);
        keep_first(&mut active_agents, AGENTS_MAX, rank);
        self.busiest_agents = active_agents;
    }

    /// Returns the sums of the lines from and to these agents, in that order. `None` stands for all agents.
    #[must_use]
    pub fn sent_and_received(&self, agents: Option<&[AgentId]>) -> (Traffic, Traffic) {
        let graph = &self.graph;
        let Some(agents) = agents else {
            return (graph.totals, graph.totals);
        };

        let mut sent = Traffic::default();
        let mut received = Traffic::default();
        for agent in agents.iter().filter_map(|id| graph.agents_by_id.get(id)) {
            let sums = &graph.agents[*agent].sums;
            sent.include(&sums.sent);
            received.include(&sums.received);
        }
        (sent, received)
    }

    /// Picks at most `limit` agents, and the busiest lines between them.
    #[must_use]
    pub fn select(&self, scope: &MapScope, limit: usize) -> MapSelection {
        let filter = LineFilter {
            owned: scope.owned.as_ref().map(|ids| self.graph.mark(ids)),
            searched: scope.searched.as_ref().map(|ids| self.graph.mark(ids)),
        };
        let matching = self.summarize(&filter, limit);
        let shown = self.pick_agents(&matching.busiest_agents, &filter, limit);

        let mut lines = self.lines_between(&shown, &filter);
        lines.sort_by_key(|line| (Reverse(line.traffic.activity()), line.from, line.to));
        lines.truncate(limit * LINES_PER_AGENT);

        let mut omitted = MapOmissions {
            agents: (matching.agent_count - shown.len()) as u64,
            idle_agents: false,
            lines: (matching.line_count - lines.len()) as u64,
            traffic: matching.totals,
        };
        for line in &lines {
            omitted.traffic.exclude(&line.traffic);
        }

        let mut agents = Vec::new();
        for agent in shown {
            agents.push(self.visible_sums(agent, &filter));
        }
        agents.sort_by_key(|agent| (Reverse(agent.activity()), agent.id));

        MapSelection {
            agents,
            lines,
            totals: matching.totals,
            omitted,
        }
    }

    fn summarize(&self, filter: &LineFilter, limit: usize) -> MatchingTraffic {
        let graph = &self.graph;
        let Some(is_subject) = filter.searched.as_ref().or(filter.owned.as_ref()) else {
            return MatchingTraffic {
                busiest_agents: self.busiest_agents.iter().copied().take(limit).collect(),
                agent_count: self.agent_count,
                line_count: graph.line_count,
                totals: graph.totals,
            };
        };

        // Agents are ranked by the matching lines alone. Otherwise, the choice of agents would tell
        // a user how much a counterparty trades with others.
        let mut activities = vec![0_u64; graph.agents.len()];
        let mut ends = Vec::new();
        let mut line_count = 0;
        let mut totals = Traffic::default();
        for subject in (0..graph.agents.len()).filter(|agent| is_subject[*agent]) {
            for line in self.lines_of(subject) {
                // A line between two subjects is met twice, and is counted for its sender.
                let is_counted_elsewhere = line.to == subject && is_subject[line.from];
                if is_counted_elsewhere || !filter.matches(line) {
                    continue;
                }

                line_count += 1;
                totals.include(&line.traffic);
                for end in [line.from, line.to] {
                    if activities[end] == 0 {
                        ends.push(end);
                    }
                    activities[end] += line.traffic.activity();
                }
            }
        }

        let agent_count = ends.len();
        let rank = |agent: &AgentIndex| (Reverse(activities[*agent]), graph.agents[*agent].sums.id);
        keep_first(&mut ends, limit, rank);

        MatchingTraffic {
            busiest_agents: ends,
            agent_count,
            line_count,
            totals,
        }
    }

    /// Takes the busiest agents, each with its busiest counterparty. The busiest agents alone may
    /// have no line between them, for example if all of them are sellers.
    fn pick_agents(
        &self,
        busiest_agents: &[AgentIndex],
        filter: &LineFilter,
        limit: usize,
    ) -> Vec<AgentIndex> {
        let mut shown = Vec::new();
        for &agent in busiest_agents {
            let busiest_line = self.lines_of(agent).find(|line| filter.matches(line));
            let counterparty = busiest_line.map(|line| line.other_end(agent));
            for candidate in [Some(agent), counterparty].into_iter().flatten() {
                if shown.len() < limit && !shown.contains(&candidate) {
                    shown.push(candidate);
                }
            }
        }
        shown
    }

    fn lines_of(&self, agent: AgentIndex) -> impl Iterator<Item = &GraphLine> {
        let lines = self.graph.agents[agent].lines.iter();
        lines.map(|line| &self.graph.lines[*line])
    }

    fn lines_between(&self, agents: &[AgentIndex], filter: &LineFilter) -> Vec<MapLine> {
        let graph = &self.graph;
        let mut lines = Vec::new();
        for &from in agents {
            for &to in agents {
                let Some(&index) = graph.lines_by_ends.get(&(from, to)) else {
                    continue;
                };
                if filter.matches(&graph.lines[index]) {
                    lines.push(MapLine {
                        from: graph.agents[from].sums.id,
                        to: graph.agents[to].sums.id,
                        traffic: graph.lines[index].traffic,
                    });
                }
            }
        }
        lines
    }

    /// Sums an agent's lines, except for the trades of another owner's agent with third parties.
    fn visible_sums(&self, agent: AgentIndex, filter: &LineFilter) -> AgentTraffic {
        let all_sums = self.graph.agents[agent].sums;
        if filter.owned.as_ref().is_none_or(|owned| owned[agent]) {
            return all_sums;
        }

        let mut sums = AgentTraffic::idle(all_sums.id);
        for line in self.lines_of(agent).filter(|line| filter.is_visible(line)) {
            if line.from == agent {
                sums.sent.include(&line.traffic);
            } else {
                sums.received.include(&line.traffic);
            }
        }
        sums
    }
}

#[cfg(test)]
mod tests;
