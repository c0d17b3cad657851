//! Renames the time zones that release 0.1.0 accepted in rules, and that can no longer be declared.
//! Each gets the name of the same fixed offset, so a rule's days and months begin at the same times.

use std::collections::BTreeMap;

use muster_protocol::base::json::Json;

use super::json_object::JsonObject;
use super::{BATCH_ROWS, Batch, BatchResult, Rewrite};
use crate::sql::{Row, Sql, values};

/// Pairs of an old and a new name. The tz database reverses the sign of an offset.
const RENAMED_ZONES: [(&str, &str); 3] = [
    ("EST", "Etc/GMT+5"),
    ("MST", "Etc/GMT+7"),
    ("Etc/Unknown", "UTC"),
];

pub const REWRITE: Rewrite = Rewrite {
    rows: "rule_sets",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let after: [u8; 16] = after.try_into().unwrap_or_default();
    let query = "SELECT owner, document FROM rule_sets WHERE owner > ?1 ORDER BY owner LIMIT ?2";
    let read = |row: &mut Row<'_>| {
        let owner: [u8; 16] = row.take()?;
        Ok((owner, rewritten_rules(row.cell()?.bytes())))
    };
    let rule_sets = sql.many(query, &values![after, BATCH_ROWS], read).await?;

    let mut owners = Vec::new();
    for (owner, rules) in rule_sets {
        if let Some(rules) = rules {
            let update = "UPDATE rule_sets SET document = ?2 WHERE owner = ?1";
            sql.execute(update, &values![owner, rules]).await?;
        }
        owners.push(owner);
    }

    Ok(Batch::of_ids(&owners))
}

/// Returns `None` if all of an owner's rules stay as they are.
fn rewritten_rules(stored: &[u8]) -> Option<Json> {
    let mut rules: BTreeMap<String, JsonObject> = serde_json::from_slice(stored).ok()?;
    let mut has_changed = false;

    for rule in rules.values_mut() {
        let zone: String = rule.get("time_zone").unwrap_or_default();
        let renamed = RENAMED_ZONES
            .iter()
            .find(|(old_name, _)| old_name.eq_ignore_ascii_case(zone.trim()));
        if let Some((_, new_name)) = renamed {
            rule.set("time_zone", new_name);
            has_changed = true;
        }
    }

    has_changed.then(|| Json::from_value(&rules))
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::time::Timestamp;
    use muster_protocol::rules::rulebook::RuleSet;

    use super::*;

    fn stored(every: &str, zone: &str) -> String {
        format!(
            r#"{{"budget":{{"use":{{"cost":"20"}},"every":"{every}","time_zone":"{zone}"}},"pause":{{"running":0}}}}"#
        )
    }

    #[test]
    fn a_rewritten_rule_has_the_same_periods_and_can_be_declared_again() {
        let start = Timestamp::parse("2027-01-01T00:30Z").unwrap();
        for (old, new) in RENAMED_ZONES.into_iter().chain([(" est ", "Etc/GMT+5")]) {
            for every in ["day", "month"] {
                let rewritten = rewritten_rules(stored(every, old).as_bytes()).unwrap();
                assert_eq!(rewritten.as_str(), stored(every, new));

                let before: RuleSet = serde_json::from_str(&stored(every, old)).unwrap();
                let after: RuleSet = rewritten.parse().unwrap();
                let (before, after) = (&before["budget"], &after["budget"]);
                assert!(before.clone().validated().is_err(), "{old}");
                assert_eq!(after.clone().validated().as_ref(), Ok(after));

                for hour in 0..365 * 24 {
                    let now = start.plus_ms(hour * 3_600_000);
                    assert_eq!(
                        after.period(now).unwrap(),
                        before.period(now).unwrap(),
                        "{old}"
                    );
                }
            }
        }
    }

    #[test]
    fn other_rules_stay_as_they_are() {
        for zone in ["America/New_York", "EST5EDT", "Etc/GMT+5"] {
            assert_eq!(
                rewritten_rules(stored("day", zone).as_bytes()),
                None,
                "{zone}"
            );
        }
        assert_eq!(rewritten_rules(b"{\"budget\":"), None);
    }
}
