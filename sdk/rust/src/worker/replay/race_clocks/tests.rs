//! Runs the cases of `sdk/tests/races.json`.

use std::collections::BTreeMap;

use super::*;

type Action = (u64, String, String, Option<u64>);

fn join(all: &mut RaceOperations, records: &Records, key: &str, now: u64) {
    let Some((parent, name)) = key.rsplit_once('/').filter(|_| all.get(key).is_none()) else {
        return;
    };
    join(all, records, parent, now);
    let kind = serde_json::from_value(name.into()).unwrap_or(RecordKind::Branch);
    all.join(parent, kind, key, records, now);
}

fn run(name: &str, actions: Vec<Action>) {
    let mut all = RaceOperations::default();
    let mut records = Records::default();
    let mut started = HashMap::new();
    for (now, action, key, value) in actions {
        join(&mut all, &records, &key, now);
        let since = *started.entry(key.clone()).or_insert(now);
        let value = value.unwrap_or(0);
        let own = all.get_mut(&key).unwrap();
        match action.as_str() {
            "begin" => {}
            "recorded" => {
                records = Records::new(
                    vec![Record {
                        key,
                        number: 1,
                        ..Record::default()
                    }],
                    HashMap::new(),
                )
            }
            "restore" => own.restore(&Record {
                ended_ms: Some(value),
                ..Record::default()
            }),
            "outcome" => own.hold(own.wait_end_position(value, 0), None),
            "timer" => own.hold(own.wait_end_position(value, 0), Some(since)),
            "backoff" => {
                own.backoff = Some(StepBackoff {
                    at: own.position(value).time,
                    until: value,
                    since,
                })
            }
            "outside" => all.record_outside_end(value, now),
            "finish" => _ = all.finish(&key, now),
            "run" => {
                own.end = Some(own.position(now));
                all.resume(&key, now, false);
            }
            "leave" => {
                own.is_held = false;
                all.leave(&key, now);
            }
            "is at" => assert_eq!(own.position(now).time, value, "{name}"),
            "counts from" => assert_eq!(own.timer_start(now), value, "{name}"),
            "is held for" => {
                let delay_ms = |(_, rival): (&str, &RaceOperation)| {
                    rival.delay_ms(
                        all.get(&key).unwrap(),
                        now,
                        rival.backoff.map(|_| false),
                        false,
                    )
                };
                assert_eq!(
                    all.rivals(&key).into_iter().map(delay_ms).max(),
                    Some(value),
                    "{name}"
                );
            }
            other => panic!("unknown action: {other}"),
        }
    }
}

#[test]
fn the_clocks_of_branches_follow_the_shared_cases() {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/races.json"))
        .unwrap();
    for (name, actions) in serde_json::from_str::<BTreeMap<String, Vec<Action>>>(&text).unwrap() {
        run(&name, actions);
    }
}
