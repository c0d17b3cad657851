//! Which records a retry keeps, reopens and drops.

use super::*;

/// Records from lines of `name kind status began order parent?`, numbered from 1. A name with `!`
/// is a cleanup.
fn records(lines: &[&str]) -> Vec<StepRecord> {
    let read = |(number, line): (u32, &&str)| {
        let words: Vec<&str> = line.split(' ').collect();
        StepRecord {
            number,
            name: words[0].trim_end_matches('!').into(),
            key: words[0].into(),
            cleanup: words[0].ends_with('!'),
            kind: StepKind::parse(words[1]).unwrap(),
            status: StepStatus::parse(words[2]).unwrap(),
            began: words[3].parse().unwrap(),
            order: words[4].parse().ok(),
            parent: words.get(5).map(|parent| parent.parse().unwrap()),
            ..StepRecord::default()
        }
    };
    (1..).zip(lines).map(read).collect()
}

/// The numbers that are dropped and reopened, or the refusal's sentence.
fn plan(
    lines: &[&str],
    status: TaskStatus,
    from: Option<Json>,
) -> Result<Option<[Vec<u32>; 2]>, String> {
    plan_after_undos(lines, status, from, &[])
}

fn plan_after_undos(
    lines: &[&str],
    status: TaskStatus,
    from: Option<Json>,
    undone: &[u32],
) -> Result<Option<[Vec<u32>; 2]>, String> {
    let task = TaskId::from_bytes([1; 16]);
    let planned = RetryRequest { from }.plan(task, status, &records(lines), undone);
    let planned = planned.map_err(|refusal| refusal.message_or_default().to_owned())?;
    Ok(planned.map(
        |InheritedRecords {
             dropped, reopened, ..
         }| [dropped, reopened],
    ))
}

fn after_failure(lines: &[&str], from: Option<&str>) -> Option<[Vec<u32>; 2]> {
    plan(lines, TaskStatus::Failed, from.map(Json::from_value)).unwrap()
}

const ORDER: [&str; 3] = [
    "reserve step completed 0 1",
    "pay step completed 1 2",
    "ship step failed 2 3",
];

#[test]
fn a_retry_runs_only_the_failed_step_unless_it_names_an_earlier_one() {
    assert_eq!(after_failure(&ORDER, None), Some([vec![], vec![3]]));
    assert_eq!(after_failure(&ORDER, Some("ship")), Some([vec![], vec![3]]));
    assert_eq!(after_failure(&ORDER, Some("pay")), Some([vec![2], vec![3]]));
    assert_eq!(
        plan(&ORDER, TaskStatus::Failed, Some(Json::from_value(&2))),
        Ok(Some([vec![2], vec![3]]))
    );

    assert_eq!(
        after_failure(&ORDER, Some("reserve")),
        Some([vec![1, 2], vec![3]])
    );
    assert_eq!(after_failure(&ORDER, Some("start")), None);
    assert_eq!(after_failure(&[], None), None);
}

#[test]
fn from_must_name_exactly_one_step() {
    let twice = ["mail step completed 0 1", "mail step failed 1 2"];
    let refusal =
        |from| plan(&twice, TaskStatus::Failed, Some(Json::from_value(from))).unwrap_err();
    assert!(refusal("mail").contains("such as 1 or 2"));
    assert!(refusal("post").contains("one of the task's steps"));
}

#[test]
fn after_a_cleanup_the_caller_has_to_choose() {
    let refunded = [
        "pay step completed 0 1",
        "refund! step completed 2 3",
        "ship step failed 1 4",
    ];
    assert!(
        plan(&refunded, TaskStatus::Failed, None)
            .unwrap_err()
            .contains("'refund' ran after the failure")
    );

    assert_eq!(
        after_failure(&refunded, Some("ship")),
        Some([vec![2], vec![3]])
    );
}

#[test]
fn a_retry_from_a_later_step_keeps_a_step_that_followed_an_earlier_failure() {
    let lines = [
        "pay step completed 0 2",
        "unlock! step completed 0 1",
        "ship step failed 2 3",
    ];
    assert_eq!(after_failure(&lines, Some("ship")), Some([vec![], vec![3]]));
}

#[test]
fn a_step_that_ran_beside_the_chosen_one_is_kept() {
    let parallel = [
        "a step completed 0 1",
        "b step completed 0 2",
        "c step failed 2 3",
    ];
    assert_eq!(
        after_failure(&parallel, Some("a")),
        Some([vec![1], vec![3]])
    );
}

#[test]
fn starting_inside_a_step_reopens_that_step() {
    let nested = [
        "tool step completed 0 3",
        "a step completed 0 1 1",
        "b step completed 1 2 1",
        "end step failed 3 4",
    ];
    assert_eq!(
        after_failure(&nested, Some("b")),
        Some([vec![3], vec![1, 4]])
    );

    assert_eq!(
        after_failure(&nested, Some("tool")),
        Some([vec![1, 2, 3], vec![4]])
    );
}

#[test]
fn failed_children_are_continued_and_open_questions_asked_again() {
    let waits = [
        "a call completed 0 1",
        "b call caught 0 2",
        "c call waiting 0 -",
        "q question waiting 0 -",
        "z sleep waiting 0 -",
        "s step caught 0 3",
        "inner call caught 0 3 6",
    ];
    assert_eq!(after_failure(&waits, None), Some([vec![4], vec![2, 3]]));
}

#[test]
fn only_a_cancelled_task_asks_for_its_approvals_again() {
    let approved = [
        "name question completed 0 1",
        "go approval completed 1 2",
        "pay step completed 2 3",
    ];
    assert_eq!(after_failure(&approved, None), Some([vec![], vec![]]));
    assert_eq!(
        plan(&approved, TaskStatus::Cancelled, None),
        Ok(Some([vec![2], vec![]]))
    );
}

#[test]
fn a_wait_inside_a_step_that_may_run_again_begins_anew() {
    for (status, fates) in [
        ("withdrawn", [vec![4], vec![3]]),
        ("caught", [vec![4], vec![3]]),
        ("completed", [vec![], vec![]]),
    ] {
        let outer = format!("branch step {status} 0 2");
        let inside = [
            "inner step withdrawn 0 1 1",
            "child call waiting 0 - 2",
            "may approval waiting 0 - 1",
        ];
        let lines: Vec<&str> = [outer.as_str()].into_iter().chain(inside).collect();
        assert_eq!(after_failure(&lines, None), Some(fates), "{status}");
    }
}

#[test]
fn start_is_refused_if_a_step_has_that_name() {
    let steps = ["pay step completed 0 1", "start step failed 1 2"];
    let from = |from| plan(&steps, TaskStatus::Failed, Some(from));
    assert!(
        from(Json::from_value("start"))
            .unwrap_err()
            .contains("Use 2 to retry from that step, or 0")
    );
    assert_eq!(from(Json::from_value(&2)), Ok(Some([vec![], vec![2]])));
    assert_eq!(from(Json::from_value(&0)), Ok(None));
}

#[test]
fn a_failed_child_that_the_handler_acted_on_runs_again_only_on_request() {
    let order = [
        "card call caught 0 1",
        "invoice step completed 1 2",
        "ship step failed 2 3",
    ];
    assert_eq!(after_failure(&order, None), Some([vec![], vec![3]]));
    assert_eq!(after_failure(&order, Some("ship")), Some([vec![], vec![3]]));
    assert_eq!(
        after_failure(&order, Some("card")),
        Some([vec![1, 2], vec![3]])
    );
}

#[test]
fn later_work_in_the_same_map_or_another_scope_does_not_act_on_a_failure() {
    let mut steps = vec![
        "/map:m#1/call:0#1 call caught 0 1",
        "/map:m#1/call:1#1 call completed 2 3",
        "/map:m#1/call:2#1 call completed 3 4",
        "beside step completed 0 6",
        "inner step completed 4 5 4",
    ];
    assert_eq!(after_failure(&steps, None), Some([vec![], vec![1]]));
    steps.push("apologise step completed 1 2");
    assert_eq!(after_failure(&steps, None), Some([vec![], vec![]]));
}

#[test]
fn the_children_that_lost_a_race_are_continued_only_if_that_race_runs_again() {
    let race = |status: &'static str| {
        [
            status,
            "a branch withdrawn 0 - 1",
            "a call withdrawn 0 - 2",
            "after step failed 1 2",
        ]
    };
    assert_eq!(
        after_failure(&race("race race failed 0 1"), None),
        Some([vec![], vec![1, 3, 4]])
    );

    assert_eq!(
        after_failure(&race("race race completed 0 1"), None),
        Some([vec![], vec![4]])
    );
}

fn after_undos(
    lines: &[&str],
    undone: &[u32],
    from: Option<&str>,
) -> Result<Option<[Vec<u32>; 2]>, String> {
    plan_after_undos(
        lines,
        TaskStatus::Failed,
        from.map(Json::from_value),
        undone,
    )
}

#[test]
fn a_retry_starts_at_the_earliest_undone_step_and_rejects_a_later_from() {
    assert_eq!(
        after_undos(&ORDER, &[2], None),
        Ok(Some([vec![2], vec![3]]))
    );
    assert_eq!(after_undos(&ORDER, &[3], None), Ok(Some([vec![3], vec![]])));
    assert_eq!(after_undos(&ORDER, &[1, 2, 3], None), Ok(None));
    assert_eq!(
        after_undos(&ORDER, &[2, 3], Some("pay")),
        Ok(Some([vec![2, 3], vec![]]))
    );
    assert_eq!(after_undos(&ORDER, &[3], Some("reserve")), Ok(None));

    let refusal = after_undos(&ORDER, &[2, 3], Some("ship")).unwrap_err();
    assert!(refusal.contains("Set `from` to 2"), "{refusal}");
}

#[test]
fn parallel_steps_run_again_only_if_they_were_undone() {
    let lines = [
        "pay step completed 0 2",
        "reserve step running 0 -",
        "notify step completed 0 1",
    ];
    assert_eq!(
        after_undos(&lines, &[1, 2], None),
        Ok(Some([vec![1, 2], vec![]]))
    );
    assert_eq!(
        after_undos(&lines, &[1, 2], Some("reserve")),
        Ok(Some([vec![1, 2], vec![]]))
    );
}

#[test]
fn an_undone_step_reopens_the_steps_and_races_around_it() {
    let nested = [
        "order step completed 0 3",
        "quote step completed 0 1 1",
        "pay step completed 1 2 1",
        "ship step failed 3 4",
    ];
    assert_eq!(
        after_undos(&nested, &[3], None),
        Ok(Some([vec![3], vec![1, 4]]))
    );
    assert!(after_undos(&nested, &[1], Some("quote")).is_err());

    let race = [
        "race race completed 0 2",
        "slow branch withdrawn 0 - 1",
        "pay step running 0 - 2",
        "quick branch completed 0 1 1",
        "ship step completed 2 3",
    ];
    assert_eq!(
        after_undos(&race, &[3], None),
        Ok(Some([vec![3, 5], vec![1, 2]]))
    );
}

#[test]
fn a_step_after_the_failure_requires_from_only_if_work_is_kept() {
    let lines = [
        "reserve step completed 0 1",
        "pay step failed 1 2",
        "notify! step completed 2 3",
    ];
    assert_eq!(
        after_undos(&lines, &[1], None),
        Ok(Some([vec![1, 3], vec![2]]))
    );
    assert!(after_undos(&lines, &[2], None).is_err());
}
