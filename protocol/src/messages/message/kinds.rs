//! Validates the payloads of the built-in message types. Other types pass unchecked.
//!
//! This module checks only the types of the known fields. The code that acts on a field checks its
//! meaning. Other fields may contain anything.

use serde_json::Value;

use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal, with_field_name};
use crate::base::json::Json;
use crate::base::spelling::is_spelling_variant;
use crate::base::unknown_fields::did_you_mean;

/// An offer or a response to one.
pub const NEGOTIATION: &str = "negotiation";
pub const TASK_HANDOFF: &str = "task_handoff";
pub const STATUS_UPDATE: &str = "status_update";
pub const COLLABORATION: &str = "collaboration";

/// Returns whether the server itself acts on messages of this type, so that they have an effect even
/// if their recipient never reads them.
#[must_use]
pub fn is_handled_by_server(kind: &str) -> bool {
    kind == STATUS_UPDATE || kind == TASK_HANDOFF
}

/// The fields of a handoff's `task`.
const HANDOFF_TASK_FIELDS: [&str; 3] = ["capability", "input", "max_price"];

/// A field's expected type.
#[derive(Clone, Copy)]
enum PayloadFieldType {
    Text,
    Id,
    Object,
    TextArray,
    Amount,
    /// A non-negative number, with an optional maximum.
    Number(Option<f64>),
    Integer,
    OneOf(&'static [&'static str]),
}

/// Validates the payload of a message of type `kind`. The caller has checked that the payload is an
/// object.
///
/// # Errors
/// Fails with `invalid_payload`, which names the invalid field.
pub fn check(kind: &str, payload: &Json) -> Result<(), Refusal> {
    let fields: &[(&'static str, PayloadFieldType)] = match kind {
        NEGOTIATION => &[
            ("session_id", PayloadFieldType::Text),
            ("task_id", PayloadFieldType::Id),
            ("amount", PayloadFieldType::Amount),
            ("terms", PayloadFieldType::Object),
            ("message", PayloadFieldType::Text),
        ],
        TASK_HANDOFF => &[
            ("task_id", PayloadFieldType::Id),
            ("task", PayloadFieldType::Object),
            ("required_capabilities", PayloadFieldType::TextArray),
            ("price", PayloadFieldType::Amount),
            ("parent_task_id", PayloadFieldType::Id),
        ],
        STATUS_UPDATE => &[
            (
                "availability",
                PayloadFieldType::OneOf(&["online", "offline", "busy", "away"]),
            ),
            ("load_percent", PayloadFieldType::Number(Some(100.0))),
            ("health", PayloadFieldType::Object),
            ("active_tasks", PayloadFieldType::Integer),
        ],
        COLLABORATION => &[
            ("team_id", PayloadFieldType::Text),
            ("action", PayloadFieldType::Text),
            ("message", PayloadFieldType::Text),
            ("options", PayloadFieldType::TextArray),
            ("period_s", PayloadFieldType::Integer),
        ],
        _ => return Ok(()),
    };

    let value: Value = payload
        .parse()
        .map_err(|_| wrong_type_error("payload", "an object"))?;
    check_fields(&value, fields)?;
    if matches!(kind, TASK_HANDOFF | STATUS_UPDATE) {
        check_spelling(&value, "payload", fields.iter().map(|(name, _)| *name))?;
    }

    match kind {
        TASK_HANDOFF if value.get("task_id").is_none() && value.get("task").is_none() => Err(
            wrong_type_error("payload", "an object with a `task_id` or `task` field"),
        ),
        TASK_HANDOFF => match value.get("task") {
            // `price` belongs at the top level of the payload. A price inside `task` is reported as
            // an error, because ignoring it would create an unpaid task.
            Some(task) if task.get("price").is_some() && value.get("price").is_none() => {
                Err(did_you_mean("payload.task.price", "payload.price"))
            }
            Some(task) => check_spelling(task, "payload.task", HANDOFF_TASK_FIELDS.into_iter()),
            None => Ok(()),
        },
        STATUS_UPDATE => match value.get("health") {
            Some(health) => check_fields(
                health,
                &[
                    ("response_time_ms", PayloadFieldType::Number(None)),
                    ("error_rate", PayloadFieldType::Number(Some(1.0))),
                ],
            ),
            None => Ok(()),
        },
        _ => Ok(()),
    }
}

/// Rejects variant spellings of known fields, which would otherwise be ignored.
fn check_spelling(
    value: &Value,
    path: &str,
    known_names: impl Iterator<Item = &'static str> + Clone,
) -> Result<(), Refusal> {
    let Some(object) = value.as_object() else {
        return Ok(());
    };

    for key in object
        .keys()
        .filter(|key| known_names.clone().all(|name| name != *key))
    {
        let intended = known_names
            .clone()
            .find(|name| !object.contains_key(*name) && is_spelling_variant(key, name));
        if let Some(intended) = intended {
            return Err(did_you_mean(
                &format!("{path}.{key}"),
                &format!("{path}.{intended}"),
            ));
        }
    }

    Ok(())
}

fn check_fields(value: &Value, fields: &[(&'static str, PayloadFieldType)]) -> Result<(), Refusal> {
    for (name, field_type) in fields {
        // A null field counts as absent.
        let Some(field) = value.get(name).filter(|field| !field.is_null()) else {
            continue;
        };
        if !field_type.accepts(field) {
            return Err(wrong_type_error(name, &field_type.description()));
        }
    }
    Ok(())
}

fn wrong_type_error(field: &str, expected: &str) -> Refusal {
    let name = if field == "payload" {
        field.to_owned()
    } else {
        format!("payload.{field}")
    };
    let message = with_field_name(&name, &format!("expected {expected}"));
    Refusal {
        field: Some(name.into()),
        message: Some(message),
        ..ErrorCode::InvalidPayload.into()
    }
}

impl PayloadFieldType {
    fn accepts(self, value: &Value) -> bool {
        match self {
            Self::Text => value.is_string(),
            Self::Id => value
                .as_str()
                .is_some_and(|text| text.parse::<crate::base::ids::TaskId>().is_ok()),
            Self::Object => value.is_object(),
            Self::TextArray => value
                .as_array()
                .is_some_and(|items| items.iter().all(Value::is_string)),
            Self::Amount => serde_json::from_value::<Amount>(value.clone()).is_ok(),
            Self::Number(max) => value
                .as_f64()
                .is_some_and(|number| number >= 0.0 && max.is_none_or(|max| number <= max)),
            Self::Integer => value.is_u64(),
            Self::OneOf(texts) => value.as_str().is_some_and(|text| texts.contains(&text)),
        }
    }

    fn description(self) -> String {
        match self {
            Self::Text => "a string".into(),
            Self::Id => "an id".into(),
            Self::Object => "an object".into(),
            Self::TextArray => "an array of strings".into(),
            Self::Amount => "an amount".into(),
            Self::Number(None) => "a non-negative number".into(),
            Self::Number(Some(max)) => format!("a number from 0 to {max}"),
            Self::Integer => "a non-negative integer".into(),
            Self::OneOf(texts) => format!("one of {}", texts.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four types have a form; the rest passes as it is.
    #[test]
    fn four_types_are_checked_and_others_are_not() {
        let id = "01a00000-0000-7000-8000-000000000000";
        let handoff = format!(
            r#"{{"task_id":"{id}","context":{{"x":[1]}},"required_capabilities":["code"],"price":"1.5","parent_task_id":null}}"#
        );

        for (kind, payload) in [
            (NEGOTIATION, r#"{"a":1,"b":"x","n":1e999}"#),
            (
                NEGOTIATION,
                r#"{"session_id":"s","amount":"80.00","terms":{}}"#,
            ),
            (TASK_HANDOFF, handoff.as_str()),
            (TASK_HANDOFF, r#"{"task":{"capability":"code"}}"#),
            (
                STATUS_UPDATE,
                r#"{"availability":"busy","load_percent":99.5,"health":{"response_time_ms":3,"error_rate":0.1},"active_tasks":2,"progress":{}}"#,
            ),
            (
                COLLABORATION,
                r#"{"team_id":"t","action":"vote_open","options":["a","b"],"period_s":60}"#,
            ),
            ("anything", r#"{"amount":[],"n":1e999}"#),
        ] {
            assert_eq!(
                check(kind, &serde_json::from_str(payload).unwrap()),
                Ok(()),
                "{kind} {payload}"
            );
        }

        for (kind, payload, field) in [
            (NEGOTIATION, r#"{"amount":"much"}"#, "payload.amount"),
            (NEGOTIATION, r#"{"terms":[]}"#, "payload.terms"),
            (
                STATUS_UPDATE,
                r#"{"health":{"response_time_ms":1e999}}"#,
                "payload.response_time_ms",
            ),
            (TASK_HANDOFF, "{}", "payload"),
            (TASK_HANDOFF, r#"{"task_id":"me"}"#, "payload.task_id"),
            (
                TASK_HANDOFF,
                r#"{"task":{},"required_capabilities":[1]}"#,
                "payload.required_capabilities",
            ),
            (TASK_HANDOFF, r#"{"task":{},"price":"-1"}"#, "payload.price"),
            (
                STATUS_UPDATE,
                r#"{"availability":"asleep"}"#,
                "payload.availability",
            ),
            (
                STATUS_UPDATE,
                r#"{"load_percent":100.5}"#,
                "payload.load_percent",
            ),
            (
                STATUS_UPDATE,
                r#"{"load_percent":-1}"#,
                "payload.load_percent",
            ),
            (
                STATUS_UPDATE,
                r#"{"health":{"error_rate":2}}"#,
                "payload.error_rate",
            ),
            (
                STATUS_UPDATE,
                r#"{"active_tasks":1.5}"#,
                "payload.active_tasks",
            ),
            (
                TASK_HANDOFF,
                r#"{"task":{},"requiredCapabilities":[]}"#,
                "payload.requiredCapabilities",
            ),
            (
                TASK_HANDOFF,
                r#"{"task":{"inputs":{}}}"#,
                "payload.task.inputs",
            ),
            (
                TASK_HANDOFF,
                r#"{"task":{"price":"1"}}"#,
                "payload.task.price",
            ),
            (STATUS_UPDATE, r#"{"loadPercent":1}"#, "payload.loadPercent"),
            (COLLABORATION, r#"{"options":"a"}"#, "payload.options"),
            (COLLABORATION, r#"{"period_s":-1}"#, "payload.period_s"),
        ] {
            let refusal = check(kind, &serde_json::from_str(payload).unwrap()).unwrap_err();
            assert_eq!(refusal.field.as_deref(), Some(field), "{kind} {payload}");
        }
    }
}
