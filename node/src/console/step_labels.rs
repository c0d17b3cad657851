//! Finds readable labels for the steps whose names contain an id.
//!
//! The libraries end the name of a step with the other agent's id, as in `negotiate with <id>`. A task
//! waits for a *deal*, which is a negotiation or a vote, in a step that is named after the server's
//! internal event. The names themselves cannot change, because a replay finds its steps by them.

use muster_protocol::admin;
use muster_protocol::base::ids::{AgentId, NegotiationId};
use muster_protocol::step_records::record::StepKind;
use muster_protocol::tasks::events::event::DEAL_PREFIX;
use muster_protocol::tasks::steps::view::StepView;
use serde_json::{Map, Value, json};

use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::rest::admin::administrator::Administrator;
use crate::rest::admin::lists::ListQuery;

/// Each lookup is a query. The waits for older deals get a label without details.
const NEGOTIATION_LOOKUPS_MAX: usize = 20;

/// Returns the labels by the names of their steps. A label has either `text`, or `is_deal`
/// and `negotiation`.
pub async fn load(
    app: &App,
    administrator: &Administrator,
    steps: &[StepView],
) -> Result<Value, ApiRejection> {
    let mut labels = Map::new();
    for step in steps.iter().rev() {
        let Some(deal_id) = step.name.strip_prefix(DEAL_PREFIX) else {
            continue;
        };
        if step.kind != StepKind::Event || labels.contains_key(&step.name) {
            continue;
        }

        let negotiation = match deal_id.parse() {
            Ok(id) if labels.len() < NEGOTIATION_LOOKUPS_MAX => {
                negotiation_row(app, administrator, id).await?
            }
            _ => None,
        };
        let label = json!({ "is_deal": true, "negotiation": negotiation });
        labels.insert(step.name.clone(), label);
    }

    let ids = steps.iter().filter_map(split_at_id).map(|name| name.id);
    let ids: Vec<AgentId> = ids.collect();
    let agents = app.admin.agent_refs(ids, administrator.user()).await?;
    for step in steps {
        if let Some(NameWithId { before, id, after }) = split_at_id(step)
            && let Some(agent) = agents.get(&id)
            && let Some(agent_name) = &agent.name
        {
            let text = format!("{before}{agent_name}{after}");
            labels.insert(step.name.clone(), json!({ "text": text }));
        }
    }
    Ok(labels.into())
}

/// A step's name that has an id as its last word.
struct NameWithId<'a> {
    before: &'a str,
    id: AgentId,
    /// The index of one of several calls, such as `[2]`, or nothing.
    after: &'a str,
}

fn split_at_id(step: &StepView) -> Option<NameWithId<'_>> {
    let name = step.name.as_str();
    let word_start = name.rfind(' ').map_or(0, |space| space + 1);
    let (before, last_word) = name.split_at(word_start);
    let (id, after) = last_word.split_at(last_word.find('[').unwrap_or(last_word.len()));
    Some(NameWithId {
        before,
        id: id.parse().ok()?,
        after,
    })
}

/// Returns `None` if the id is that of a vote, or if the administrator may not see the negotiation.
async fn negotiation_row(
    app: &App,
    administrator: &Administrator,
    id: NegotiationId,
) -> Result<Option<Value>, ApiRejection> {
    let id = id.to_string();
    let query = ListQuery {
        q: Some(id.clone()),
        ..ListQuery::default()
    };
    let page = query.run(app, administrator, &admin::NEGOTIATIONS).await?;

    // The search also matches the ids of agreements.
    let mut rows = page.items.iter().map(|row| json!(row));
    Ok(rows.find(|row| row["id"] == id))
}
