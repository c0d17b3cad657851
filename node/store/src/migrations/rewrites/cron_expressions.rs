//! Rewrites the cron expressions that release 0.1.0 read differently, so that a schedule shows an
//! expression that means its run times and that can be declared again. No run time changes.
//!
//! * A day had to match only one of the two day fields even if one began with `*/`. That `*` becomes
//!   a range, so `0 9 */2 * 1` becomes `0 9 1-31/2 * 1`.
//! * A step could be larger than its field, and then matched only its first value. It becomes that
//!   value, so `*/90 * * * *` becomes `0 * * * *`.

use muster_protocol::base::ids::ScheduleId;
use muster_protocol::base::json::Json;

use super::json_object::JsonObject;
use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Row, Sql, Value, values};

/// A longer expression is not valid.
const CHARS_MAX: usize = 400;
/// The first value and the number of values of each field, starting with the seconds.
const FIELDS: [(&str, u32); 6] = [
    ("0", 60),
    ("0", 60),
    ("0", 24),
    ("1", 31),
    ("1", 12),
    ("0", 7),
];

pub const REWRITE: Rewrite = Rewrite {
    rows: "schedules",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "schedules", "true", after).await?;
    let query = "SELECT id, definition FROM schedules WHERE id = ANY(?1)";
    let read = |row: &mut Row<'_>| {
        let id: ScheduleId = row.take()?;
        Ok((id, rewritten_definition(row.cell()?.bytes())))
    };
    let schedules = sql.many(query, &[Value::Ids(ids.clone())], read).await?;

    for (id, definition) in schedules {
        if let Some(definition) = definition {
            let update = "UPDATE schedules SET definition = ?2 WHERE id = ?1";
            sql.execute(update, &values![id, definition]).await?;
            tracing::warn!(
                schedule_id = %id,
                "rewrote a schedule's cron expression, which keeps its run times. Use the new expression \
                 in the program that declares the schedule"
            );
        }
    }

    Ok(Batch::of_ids(&ids))
}

/// Returns `None` if the definition stays as it is.
fn rewritten_definition(stored: &[u8]) -> Option<Json> {
    let mut definition = JsonObject::parse(stored)?;
    let mut timing: JsonObject = definition.get("timing")?;
    let mut cron: JsonObject = timing.get("cron")?;
    let expression: String = cron.get("expression")?;

    cron.set("expression", &rewritten_expression(&expression)?);
    timing.set("cron", &cron);
    definition.set("timing", &timing);
    Some(definition.to_json())
}

/// Returns `None` if the expression stays as it is.
fn rewritten_expression(expression: &str) -> Option<String> {
    let normalized = expression
        .to_lowercase()
        .replace(['–', '—'], "-")
        .replace(", ", ",");
    let stored_fields: Vec<&str> = normalized.split_whitespace().collect();
    let ranges = match stored_fields.len() {
        5 => &FIELDS[1..],
        6 => &FIELDS[..],
        _ => return None,
    };

    let mut fields: Vec<String> = stored_fields
        .iter()
        .zip(ranges)
        .map(|(field, (first_value, size))| without_large_steps(field, first_value, *size))
        .collect();

    if let [.., days, _months, weekdays] = fields.as_mut_slice()
        && is_either_day_enough(days, weekdays)
    {
        for (field, range) in [(days, "1-31"), (weekdays, "0-7")] {
            if field.starts_with("*/") {
                field.replace_range(..1, range);
            }
        }
    }

    let rewritten = fields.join(" ");
    (fields != stored_fields && rewritten.len() <= CHARS_MAX).then_some(rewritten)
}

/// Returns whether a day had to match only one of the day fields. It had to match both if a field's
/// first item was a plain wildcard, or if the days of the week had the prefix `+`.
fn is_either_day_enough(days: &str, weekdays: &str) -> bool {
    let is_wildcard = |field: &str| matches!(field.split(',').next(), Some("*" | "?"));
    !is_wildcard(days) && !is_wildcard(weekdays) && !weekdays.starts_with('+')
}

/// Replaces each item whose step is larger than `size` with the only value that it matches.
fn without_large_steps(field: &str, first_value: &str, size: u32) -> String {
    let (prefix, list) = field.split_at(usize::from(field.starts_with('+')));
    let mut items = Vec::new();
    for item in list.split(',') {
        let large_step = item
            .split_once('/')
            .filter(|(_, step)| step.parse().is_ok_and(|step: u32| step > size));
        items.push(match large_step {
            None => item,
            Some(("*" | "?" | "", _)) => first_value,
            Some((range, _)) => range.split_once('-').map_or(range, |(start, _)| start),
        });
    }
    format!("{prefix}{}", items.join(","))
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::ids::AgentId;
    use muster_protocol::base::time::Timestamp;
    use muster_protocol::conversations::conversation::ConversationOwner;
    use muster_protocol::limits::Limits;
    use muster_protocol::schedules::request::{ScheduleDefinition, ScheduleRequest};
    use muster_protocol::schedules::schedule::Schedule;
    use muster_protocol::schedules::timing::ScheduleTiming;
    use muster_protocol::tasks::record::tags::Tags;

    use super::*;

    /// Pairs of a stored expression and its replacement.
    const REWRITTEN: [(&str, &str); 13] = [
        ("0 9 */2 * 1", "0 9 1-31/2 * 1"),
        ("0 9 */1 * MON–Fri", "0 9 1-31/1 * mon-fri"),
        ("30 0 2 1-7 * */7", "30 0 2 1-7 * 0-7/7"),
        ("30 2 */10, L * */3", "30 2 1-31/10,l * 0-7/3"),
        ("*/90 * * * *", "0 * * * *"),
        ("5/90,20-40/61,*/25 3 * * *", "5,20,*/25 3 * * *"),
        ("/90 0 */36 * * *", "0 0 0 * * *"),
        ("0 0 */45 */13 *", "0 0 1 1 *"),
        ("0 0 ?/45 * 1", "0 0 1 * 1"),
        ("0 0 * * */14", "0 0 * * 0"),
        ("0 0 */3 * tuesday-fri/8", "0 0 1-31/3 * tuesday"),
        ("0 0 */45 * */2", "0 0 1 * 0-7/2"),
        ("0 0 1-7 * +*/14", "0 0 1-7 * +0"),
    ];

    fn now() -> Timestamp {
        Timestamp::parse("2027-03-01T00:00Z").unwrap()
    }

    fn stored(expression: &str, zone: &str) -> String {
        format!(
            r#"{{"timing":{{"cron":{{"expression":"{expression}","time_zone":"{zone}"}}}},"if_busy":"skip","late_ms":86400000,"spread_ms":0,"conversation":null,"task":{{"input": 1.50,"capability":"a"}},"inherited_tags":{{}}}}"#
        )
    }

    fn run_times(definition: ScheduleDefinition) -> Vec<Timestamp> {
        let owner = ConversationOwner {
            client: AgentId::from_bytes([1; 16]),
            external_client: None,
        };
        let id = muster_protocol::schedules::schedule::schedule_id(&owner, "a").unwrap();
        let schedule = Schedule::new(id, owner, "a".into(), definition, now()).unwrap();
        schedule.next_times().take(300).collect()
    }

    fn declared(expression: &str, zone: &str) -> ScheduleDefinition {
        let request = ScheduleRequest {
            cron: Some(expression.into()),
            time_zone: Some(zone.into()),
            task: Some(Json::from_value(&serde_json::json!({ "capability": "a" }))),
            ..ScheduleRequest::default()
        };
        let declaration = request.into_definition(Tags::default(), now(), &Limits::default());
        declaration.unwrap().0
    }

    #[test]
    fn a_rewritten_schedule_runs_at_the_same_times_and_can_be_declared_again() {
        for (old, new) in REWRITTEN {
            for zone in ["UTC", "Europe/Berlin", "America/Santiago"] {
                let before = stored(old, zone);
                let after = rewritten_definition(before.as_bytes()).unwrap();
                assert_eq!(after.as_str(), stored(new, zone));

                let after: ScheduleDefinition = after.parse().unwrap();
                assert_eq!(declared(new, zone).timing, after.timing, "{old}");
                let times = run_times(serde_json::from_str(&before).unwrap());
                assert_eq!(times.len(), 300, "{old}");
                assert_eq!(run_times(after), times, "{old} in {zone}");
            }
        }
    }

    #[test]
    fn the_old_expression_means_something_else_when_it_is_declared() {
        let days = |definition| -> Vec<i64> {
            let times = run_times(definition).into_iter().take(5);
            times
                .map(|time| 1 + time.ms_since(now()) / 86_400_000)
                .collect()
        };

        // 1 March 2027 is a Monday.
        let rewritten = rewritten_definition(stored("0 9 */2 * 1", "UTC").as_bytes()).unwrap();
        assert_eq!(days(rewritten.parse().unwrap()), [1, 3, 5, 7, 8]);
        assert_eq!(days(declared("0 9 */2 * 1", "UTC"))[..3], [1, 15, 29]);
    }

    #[test]
    fn other_definitions_stay_as_they_are() {
        let unambiguous = [
            "@daily",
            "0 9 15 * MON",
            "0 9 */2 * *",
            "0 9 ? * */2",
            "0 9 *,5 * 1",
            "0 9 */2 * +1",
            "*/60 */24 * * *",
        ];
        for expression in unambiguous.into_iter().chain(REWRITTEN.map(|(_, new)| new)) {
            assert_eq!(rewritten_expression(expression), None, "{expression}");
        }

        let interval = Json::from_value(&ScheduleDefinition {
            timing: ScheduleTiming::EveryMs(1_000),
            ..declared("@daily", "UTC")
        });
        assert_eq!(rewritten_definition(interval.as_bytes()), None);
        assert_eq!(rewritten_definition(b"{\"timing\":"), None);
    }
}
