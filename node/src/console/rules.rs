//! The console's forms that pause and resume queues, and delete rules. A pause is stored as a rule
//! named `pause:<capability>` that allows no running tasks.
//!
//! Every task has its capability as a tag, so a rule can select one queue.

use muster_protocol::admin::stored::StoredRow;
use muster_protocol::admin::{ListFilter, StoredList};
use muster_protocol::agents::capability::normalized;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::rules::rule::Rule;
use muster_protocol::tasks::record::tags::{CAPABILITY, Tags};
use muster_store::types::PageRequest;
use serde_json::{Map, Value, json};

use super::forms::FormFields;
use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::rest::admin::administrator::Administrator;
use crate::rest::common::operator::path_id;
use crate::rest::rules::rules_owner;

const PAUSE_PREFIX: &str = "pause:";
const PAUSES_MAX: usize = 200;

/// Returns, for each paused capability, the fields of the form that resumes it.
pub async fn pauses(app: &App, administrator: &Administrator) -> Result<Value, ApiRejection> {
    let filter = ListFilter {
        text: Some(PAUSE_PREFIX.into()),
        ..ListFilter::all(administrator.user())
    };
    let rows = app
        .admin
        .list_stored(
            StoredList::Rules,
            filter,
            PageRequest {
                limit: PAUSES_MAX,
                after: None,
            },
        )
        .await?;

    let pauses = rows.items.iter().filter_map(|row| {
        let StoredRow::Rule(view) = row else {
            return None;
        };

        let capability = view.name.strip_prefix(PAUSE_PREFIX)?;
        if view.rule.running != Some(0) {
            return None;
        }
        Some((
            capability.to_owned(),
            json!({ "name": view.name, "owner": view.owner_id }),
        ))
    });
    Ok(pauses.collect::<Map<_, _>>().into())
}

/// Pauses a queue or deletes a rule. Returns the warnings about a new rule.
pub async fn change(
    app: &App,
    administrator: &Administrator,
    verb: &str,
    form: &FormFields,
) -> Result<Vec<String>, ApiRejection> {
    // Only the operator may change the rules of another user.
    let is_operator = administrator.user().is_none();
    let owner = match form.field("owner") {
        Some(id) if is_operator => app.core.accounts.user(path_id(id)?).await?.id,
        _ => rules_owner(app, administrator.caller()).await?,
    };

    match verb {
        "pause" => {
            let capability = form.field(CAPABILITY).ok_or_else(|| {
                Refusal::invalid("Enter the capability whose queue you want to pause.")
            })?;
            let capability = normalized(capability);
            let name = format!("{PAUSE_PREFIX}{capability}");
            let rule = Rule::pause(Some(Tags::from_iter([(CAPABILITY.into(), capability)])));
            let view = app.core.rules.set(owner, name.clone(), rule).await?;
            administrator.audit("set rule", &name);
            Ok(view.warnings)
        }
        "delete" => {
            let name = form.0.text("name").unwrap_or_default();
            app.core.rules.delete(owner, name.into()).await?;
            administrator.audit("delete rule", &name);
            Ok(Vec::new())
        }
        _ => Err(ErrorCode::RouteNotFound.into()),
    }
}
