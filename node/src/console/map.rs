//! Builds the console's map of the fleet, which shows who hired, messaged and paid whom.
//!
//! A *line* is everything that went from one agent to another in the chosen period. The visitor can
//! select an agent or a line, and the page then also lists those tasks, messages and payments. This
//! module decides what the map shows, and `assets/map.js` arranges it in the browser.

use std::collections::{BTreeMap, HashMap, HashSet};

use http::Uri;
use muster_protocol::admin::map::{
    Coverage, FleetMap, MAP_PERIODS, MapAgent, MapLine, MapQuery, RawMapQuery,
};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::rest::admin::administrator::Administrator;
use crate::rest::admin::lists::ListQuery;
use crate::rest::common::extract::read_query;
use crate::rest::common::operator::path_id;

/// A picture with more agents or lines than these is no longer readable.
const AGENTS_MAX: usize = 16;
const LINES_MAX: usize = 20;
/// How many of an agent's counterparties are searched for a selected line.
const COUNTERPARTIES_MAX: usize = 200;
/// A count that is older than this is no longer presented as current.
const CURRENT_LAG_MAX_MS: i64 = 10_000;

#[derive(Deserialize)]
struct MapParams {
    period: Option<String>,
    q: Option<String>,
    agent_id: Option<String>,
    from_agent_id: Option<String>,
    to_agent_id: Option<String>,
}

#[derive(Clone, Copy, Serialize)]
struct SelectedLine {
    from_agent_id: AgentId,
    to_agent_id: AgentId,
}

impl SelectedLine {
    fn matches(self, line: &MapLine) -> bool {
        line.from == self.from_agent_id && line.to == self.to_agent_id
    }
}

/// The time that the map covers, as a filter of the console's lists.
#[derive(Serialize)]
struct CountedTime {
    created_after: String,
    /// `None` if the map is current. `created_after` is then an age, such as `24h`.
    created_before: Option<String>,
}

impl CountedTime {
    /// A current map is described without timestamps. Its HTML then stays the same while the fleet
    /// is idle, so the page's socket does not send it again.
    fn new(map: &FleetMap, now: Timestamp) -> Self {
        if map.coverage == Coverage::Complete && now.ms_since(map.to) <= CURRENT_LAG_MAX_MS {
            return Self {
                created_after: map.period.to_owned(),
                created_before: None,
            };
        }

        Self {
            created_after: map.from.to_string(),
            created_before: Some(map.to.to_string()),
        }
    }
}

/// The agents that share a box on the map.
#[derive(Serialize)]
struct OwnerGroup<'a> {
    key: String,
    title: &'a str,
    /// Whether the title is the name of a user.
    is_named: bool,
    agents: Vec<&'a MapAgent>,
}

pub struct MapPage {
    pub page: Value,
    /// Finds the tasks, messages and payments of the selected agent or line.
    pub selection: Option<ListQuery>,
}

pub async fn load(
    app: &App,
    administrator: &Administrator,
    uri: &Uri,
) -> Result<MapPage, ApiRejection> {
    let params: MapParams = read_query(uri)?;
    let selected_line = match (&params.from_agent_id, &params.to_agent_id) {
        (Some(from), Some(to)) => Some(SelectedLine {
            from_agent_id: path_id(from)?,
            to_agent_id: path_id(to)?,
        }),
        _ => None,
    };

    let limit = AGENTS_MAX.to_string();
    let raw_query = RawMapQuery {
        period: params.period.as_deref(),
        q: params.q.as_deref(),
        agent_id: params.agent_id.as_deref(),
        limit: Some(&limit),
    };
    let query = MapQuery::parse(administrator.user(), raw_query)?;
    let mut map = match selected_line {
        Some(selected) => Box::pin(map_around_line(app, query, selected)).await?,
        None => app.admin.fleet_map(query).await?,
    };

    let mut names = BTreeMap::new();
    for agent in &map.agents {
        names.insert(agent.id.to_string(), agent.name.clone());
    }

    let line_count = map.lines.len() as u64 + map.omitted.lines;
    match selected_line {
        Some(selected) => keep_only_line(&mut map, selected),
        None => map.lines = lines_to_draw(std::mem::take(&mut map.lines)),
    }
    sort_by_name(&mut map);

    let mut omitted_traffic = map.totals;
    for line in &map.lines {
        omitted_traffic.exclude(&line.traffic);
    }

    let counted_time = CountedTime::new(&map, app.core.environment.now());
    let retention_ms = map.retained_from.map(|time| map.to.ms_since(time));
    let page = json!({
        "view": "map", "title": "Map", "periods": MAP_PERIODS, "currency": app.config.ledger.currency,
        "scope": { "q": params.q, "agent_id": params.agent_id },
        "selected_line": selected_line, "omitted_lines": line_count - map.lines.len() as u64,
        "omitted_paid": omitted_traffic.paid, "counted_time": counted_time, "retention_ms": retention_ms,
        "names": names, "owners": group_by_owner(&map.agents, administrator), "map": map,
    });
    let selection = selection_query(params, counted_time);
    Ok(MapPage { page, selection })
}

/// Loads the map of the line's sender. If the sender has so many busier lines that the selected one
/// is left out, loads the map of the recipient instead.
async fn map_around_line(
    app: &App,
    mut query: MapQuery,
    selected: SelectedLine,
) -> Result<FleetMap, ApiRejection> {
    query.limit = COUNTERPARTIES_MAX;
    query.filter.text = None;
    query.filter.agent = Some(selected.from_agent_id);
    let map = app.admin.fleet_map(query.clone()).await?;
    if map.omitted.lines == 0 || map.lines.iter().any(|line| selected.matches(line)) {
        return Ok(map);
    }

    query.filter.agent = Some(selected.to_agent_id);
    Ok(app.admin.fleet_map(query).await?)
}

fn selection_query(params: MapParams, counted_time: CountedTime) -> Option<ListQuery> {
    let period = ListQuery {
        created_after: Some(counted_time.created_after),
        created_before: counted_time.created_before,
        ..ListQuery::default()
    };

    if params.from_agent_id.is_some() && params.to_agent_id.is_some() {
        return Some(ListQuery {
            from_agent_id: params.from_agent_id,
            to_agent_id: params.to_agent_id,
            ..period
        });
    }

    let agent_id = params.agent_id.filter(|id| !id.is_empty())?;
    Some(ListQuery {
        agent_id: Some(agent_id),
        ..period
    })
}

fn keep_only_line(map: &mut FleetMap, selected: SelectedLine) {
    map.lines.retain(|line| selected.matches(line));

    let ends = [selected.from_agent_id, selected.to_agent_id];
    let has_line = !map.lines.is_empty();
    map.agents
        .retain(|agent| has_line && ends.contains(&agent.id));
}

/// Chooses among lines that are sorted busiest first. Every agent keeps its busiest line, because
/// an agent without a line would look idle.
fn lines_to_draw(lines: Vec<MapLine>) -> Vec<MapLine> {
    let mut agents_with_line = HashSet::new();
    let mut chosen_lines = Vec::new();
    let mut other_lines = Vec::new();
    for line in lines {
        let is_first_of_sender = agents_with_line.insert(line.from);
        let is_first_of_recipient = agents_with_line.insert(line.to);
        if is_first_of_sender || is_first_of_recipient {
            chosen_lines.push(line);
        } else {
            other_lines.push(line);
        }
    }

    chosen_lines.append(&mut other_lines);
    chosen_lines.truncate(LINES_MAX);
    chosen_lines
}

/// Sorts the agents and lines by name. If they were sorted by traffic, they would change places
/// under the visitor's pointer while the fleet works.
fn sort_by_name(map: &mut FleetMap) {
    map.agents
        .sort_by_cached_key(|agent| (agent.name.as_deref().map(str::to_lowercase), agent.id));

    let mut positions = HashMap::new();
    for (position, agent) in map.agents.iter().enumerate() {
        positions.insert(agent.id, position);
    }
    map.lines
        .sort_by_key(|line| (positions.get(&line.from), positions.get(&line.to)));
}

fn group_by_owner<'a>(
    agents: &'a [MapAgent],
    administrator: &Administrator,
) -> Vec<OwnerGroup<'a>> {
    let mut groups = BTreeMap::new();
    for agent in agents {
        let (key, title) = match &agent.owner {
            Some(owner) => (owner.id.to_string(), owner.name.as_str()),
            None if agent.own => ("none".to_owned(), "No owner"),
            // Nothing is hidden from the operator, so an agent that is not theirs no longer exists.
            None if administrator.user().is_none() => ("deleted".to_owned(), "Deleted agents"),
            None => ("others".to_owned(), "Other owners"),
        };

        let group = groups
            .entry((title, key.clone()))
            .or_insert_with(|| OwnerGroup {
                key,
                title,
                is_named: agent.owner.is_some(),
                agents: Vec::new(),
            });
        group.agents.push(agent);
    }
    groups.into_values().collect()
}
