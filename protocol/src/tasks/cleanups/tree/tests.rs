//! Tests the order in which a task runs its own cleanups and the undos of its descendants.

use super::*;
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::tasks::cleanups::CleanupCondition;
use crate::tasks::record::cleanup::UndoneStep;

const ROOT: TaskId = task(1);

const fn task(number: u8) -> TaskId {
    TaskId::from_bytes([number; 16])
}

fn key_hash(number: u32) -> [u8; 16] {
    u128::from(number).to_be_bytes()
}

fn undo(task: TaskId, number: u32, name: &str) -> UnsubmittedCleanup {
    UnsubmittedCleanup {
        task,
        cleanup: PendingCleanup {
            id: key_hash(number),
            step: key_hash(number),
            agent: AgentId::from_bytes([9; 16]),
            capability: name.into(),
            input: Json::null(),
            when: CleanupCondition::Unsuccessful,
            undoes: Some(UndoneStep::new(number, name.into(), "key".into())),
            counted_in: None,
        },
        owner: None,
        fate: CleanupFate::Runs,
        sources: Vec::new(),
    }
}

fn record(number: u32, parent: Option<u32>, child: Option<TaskId>) -> RecordPlace {
    RecordPlace {
        number,
        parent,
        key_hash: key_hash(number),
        child,
    }
}

#[test]
fn adopted_undos_take_the_place_of_their_call_unless_an_undo_encloses_it() {
    let [child, grandchild, covered, unrecorded] = [2, 3, 4, 5].map(task);
    let descendants = CompletedDescendants {
        parents: BTreeMap::from([
            (child, ROOT),
            (grandchild, child),
            (covered, ROOT),
            (unrecorded, ROOT),
        ]),
        records: HashMap::from([
            (
                ROOT,
                vec![
                    record(1, None, None),
                    record(2, None, Some(child)),
                    record(3, None, None),
                    record(4, Some(3), None),
                    record(5, Some(4), Some(covered)),
                ],
            ),
            (
                child,
                vec![record(6, None, Some(grandchild)), record(7, None, None)],
            ),
        ]),
        undos: HashMap::from([
            (child, vec![undo(child, 7, "child")]),
            (grandchild, vec![undo(grandchild, 7, "grandchild")]),
            (covered, vec![undo(covered, 7, "covered")]),
            (unrecorded, vec![undo(unrecorded, 7, "unrecorded")]),
        ]),
    };

    let own = vec![undo(ROOT, 1, "first"), undo(ROOT, 3, "enclosing")];
    let merged = descendants.merge_into(ROOT, own);
    let step_numbers = |undo: &UnsubmittedCleanup| -> Vec<u32> {
        let steps = undo.copies().filter_map(|(_, copy)| copy.undoes.as_ref());
        steps.map(|step| step.number).collect()
    };
    let found: Vec<_> = merged
        .iter()
        .map(|undo| (undo.cleanup.capability.as_str(), step_numbers(undo)))
        .collect();
    assert_eq!(
        found,
        [
            ("first", vec![1]),
            ("grandchild", vec![7, 6, 2]),
            ("child", vec![7, 2]),
            ("enclosing", vec![3]),
            ("unrecorded", vec![7, 0]),
        ]
    );

    let ids: HashSet<_> = merged.iter().map(|undo| undo.cleanup.id).collect();
    assert_eq!(ids.len(), merged.len());
}
