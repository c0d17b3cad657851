//! Reports against rates and budgets.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::base::ids::{TaskId, UserId};
use crate::rules::rule::Rule;
use crate::rules::rulebook::limits_from_rule;
use crate::tasks::record::TaskRequest;

fn task() -> Task {
    let owner = Some(UserId::from_bytes([3; 16]));
    TaskRequest::default().into_task(
        TaskId::from_bytes([1; 16]),
        AgentId::from_bytes([2; 16]),
        owner,
        at(0),
    )
}

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(ms)
}

fn rule(text: &str) -> Rule {
    serde_json::from_str::<Rule>(text)
        .unwrap()
        .validated()
        .unwrap()
}

fn allowances<'a>(rules: &'a [Rule]) -> Vec<MeterCounter<'a>> {
    let needs = rules
        .iter()
        .flat_map(|rule| limits_from_rule("a", rule, &task(), at(0)));
    let state = |need: &AppliedLimit<'_>| LimitCounterState {
        bound: Some(need.bound),
        ..LimitCounterState::default()
    };

    needs
        .map(|need| MeterCounter {
            state: state(&need),
            limit: need,
        })
        .collect()
}

fn send(
    all: &mut [MeterCounter<'_>],
    id: &str,
    amounts: &str,
    acquire: bool,
    ms: i64,
) -> UsageVerdict {
    let amounts = serde_json::from_str(amounts).unwrap();
    let report = UsageReport {
        id: id.into(),
        amounts,
        acquire: Some(acquire),
        ..UsageReport::default()
    };
    report.decide(&task(), false, all, None, at(ms))
}

#[test]
fn a_rate_stops_steps_only_when_it_is_overdrawn_and_a_budget_when_it_is_reached() {
    for (then, is_spent_at_limit) in [
        ("", false),
        (r#","then":"wait""#, true),
        (r#","then":"fail""#, true),
    ] {
        let rules = [rule(&format!(
            r#"{{"use":{{"cost":2}},"every_ms":60000{then}}}"#
        ))];
        let all = &mut allowances(&rules);
        let mut spend = || {
            matches!(
                send(all, "a", r#"{"cost":1}"#, false, 0),
                UsageVerdict::Counted { is_spent: true }
            )
        };

        assert_eq!(
            [spend(), spend(), spend()],
            [false, is_spent_at_limit, true],
            "{then}"
        );
        match send(all, "b", "{}", true, 0) {
            UsageVerdict::Refused(refusal) => {
                assert!(then.contains("fail") && refusal.code == ErrorCode::BudgetSpent)
            }
            verdict => {
                assert!(
                    !then.contains("fail")
                        && matches!(verdict, UsageVerdict::Wait(RELEASE_WAIT_MS))
                )
            }
        }

        assert!(matches!(
            send(all, "b", "{}", true, 60_000),
            UsageVerdict::Counted { is_spent: false }
        ));
    }
}

#[test]
fn a_request_that_waits_for_one_rule_takes_no_room_in_another() {
    let rules = [
        r#"{"use":{"requests":1},"every_ms":1000}"#,
        r#"{"use":{"images":1},"every_ms":3600000}"#,
    ]
    .map(rule);
    let all = &mut allowances(&rules);
    let both = r#"{"requests":1,"images":1}"#;
    assert!(matches!(
        send(all, "a", both, true, 0),
        UsageVerdict::Counted { .. }
    ));

    assert!(matches!(
        send(all, "b", both, true, 0),
        UsageVerdict::Wait(WAIT_MS_MAX)
    ));
    assert!(matches!(
        send(all, "c", r#"{"requests":1}"#, true, 2_000),
        UsageVerdict::Counted { .. }
    ));

    assert!(matches!(
        send(all, "d", r#"{"requests":2}"#, true, 9_000),
        UsageVerdict::Refused(_)
    ));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each request comes back a little after the time that it was told.
    #[test]
    fn requests_never_exceed_a_rate_and_none_is_overtaken_by_a_whole_window(
        max in 1..12_usize,
        arrivals in vec((0..400_i64, 0..50_i64), 1..60),
    ) {
        let rules = [rule(&format!(r#"{{"use":{{"requests":{max}}},"every_ms":1000}}"#))];
        let all = &mut allowances(&rules);
        let mut due = BTreeMap::new();
        let mut ms = 0;
        for (place, (pause_ms, late_ms)) in arrivals.iter().enumerate() {
            ms += pause_ms;
            due.insert((ms, place), *late_ms);
        }
        let mut granted: Vec<(i64, usize)> = Vec::new();
        while let Some(((ms, place), late_ms)) = due.pop_first() {
            match send(all, &place.to_string(), r#"{"requests":1}"#, true, ms) {
                UsageVerdict::Wait(wait_ms) => _ = due.insert((ms + wait_ms + late_ms, place), late_ms),
                _ => granted.push((ms, place)),
            }
        }
        for (position, (ms, place)) in granted.iter().enumerate() {
            prop_assert!(position < max || ms - granted[position - max].0 > 1_000);
            prop_assert!(granted[position..].iter().filter(|(_, later)| later < place).count() < max);
        }
    }
}
