//! Renders pages. The templates are part of the binary, and escape every value.

use std::sync::LazyLock;

use minijinja::{Environment, UndefinedBehavior};
use muster_protocol::admin::report::format_duration;
use muster_protocol::agents::account::Scope;
use muster_protocol::agents::secret_masks::mask_secrets;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use serde_json::{Value, json};

use crate::rest::admin::administrator::Administrator;

static TEMPLATES: LazyLock<Result<Environment<'static>, minijinja::Error>> = LazyLock::new(|| {
    let mut templates = Environment::new();
    // A misspelt field is an error rather than an empty cell.
    templates.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    templates.add_template("layout.html", include_str!("templates/layout.html"))?;
    templates.add_template("forms.html", include_str!("templates/forms.html"))?;
    templates.add_template("sign-in.html", include_str!("templates/sign-in.html"))?;
    templates.add_template("bulk.html", include_str!("templates/bulk.html"))?;
    templates.add_template("usage.html", include_str!("templates/usage.html"))?;
    templates.add_template("map.html", include_str!("templates/map.html"))?;
    templates.add_template("map-filter.html", include_str!("templates/map-filter.html"))?;
    templates.add_template("try.html", include_str!("templates/try.html"))?;
    templates.add_template("live.html", include_str!("templates/live.html"))?;
    templates.add_template("table.html", include_str!("templates/table.html"))?;
    templates.add_template("parts.html", include_str!("templates/parts.html"))?;
    templates.add_template("answer.html", include_str!("templates/answer.html"))?;
    templates.add_template("task.html", include_str!("templates/task.html"))?;
    templates.add_template("timeline.html", include_str!("templates/timeline.html"))?;
    templates.add_template("payments.html", include_str!("templates/payments.html"))?;
    templates.add_template("disputes.html", include_str!("templates/disputes.html"))?;
    templates.add_template("agent.html", include_str!("templates/agent.html"))?;
    templates.add_template(
        "agent-actions.html",
        include_str!("templates/agent-actions.html"),
    )?;
    templates.add_template(
        "negotiation.html",
        include_str!("templates/negotiation.html"),
    )?;
    templates.add_template("team.html", include_str!("templates/team.html"))?;
    templates.add_template("steps.html", include_str!("templates/steps.html"))?;
    templates.add_template("step-parts.html", include_str!("templates/step-parts.html"))?;
    templates.add_template(
        "conversation.html",
        include_str!("templates/conversation.html"),
    )?;
    templates.add_template("composer.html", include_str!("templates/composer.html"))?;
    templates.add_filter("duration", format_duration);
    templates.add_filter("thousands", separate_thousands);
    templates.add_function("tag_filter", |name: &str, value: &str| {
        json!({ name: value }).to_string()
    });
    Ok(templates)
});

pub fn render(
    template: &str,
    administrator: Option<&Administrator>,
    mut page: Value,
) -> Result<String, Refusal> {
    page["role"] = administrator
        .map(|administrator| {
            if administrator.user().is_some() {
                "user"
            } else {
                "operator"
            }
        })
        .into();

    page["may_change"] = administrator
        .is_some_and(|administrator| administrator.caller().principal.scopes.allows(Scope::Write))
        .into();

    let is_viewer = administrator.is_some_and(Administrator::is_viewer);
    let staff = administrator.and_then(Administrator::staff);
    page["is_viewer"] = is_viewer.into();
    page["staff_name"] = staff.map(|member| member.name.as_str()).into();

    let failed = |error: &minijinja::Error| {
        tracing::error!(%error, cause = ?std::error::Error::source(error), "cannot render a page of the console");
        Refusal::new(ErrorCode::Internal)
    };
    let template = TEMPLATES.as_ref().map_err(failed)?.get_template(template);
    let html = template
        .and_then(|template| template.render(convert(page)))
        .map_err(|error| failed(&error))?;
    if !is_viewer {
        return Ok(html);
    }

    let mut html = html.into_bytes();
    mask_secrets(&mut html);
    String::from_utf8(html).map_err(|_| ErrorCode::Internal.into())
}

/// Formats 1234567 as `1,234,567`.
fn separate_thousands(number: u64) -> String {
    if number < 1_000 {
        return number.to_string();
    }
    format!(
        "{},{:03}",
        separate_thousands(number / 1_000),
        number % 1_000
    )
}

/// Converts JSON to a template value. This does not use serde, because serde would turn
/// arbitrary-precision numbers into maps.
fn convert(value: Value) -> minijinja::Value {
    match value {
        Value::Null => ().into(),
        Value::Bool(value) => value.into(),
        Value::Number(number) => number
            .as_i64()
            .map_or_else(|| number.as_f64().into(), Into::into),
        Value::String(text) => text.into(),
        Value::Array(items) => items.into_iter().map(convert).collect(),
        Value::Object(fields) => minijinja::Value::from_pairs(
            fields
                .into_iter()
                .map(|(name, value)| (name, convert(value))),
        ),
    }
}
