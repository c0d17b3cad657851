//! States come back as they were kept, and cost what has changed.

use std::collections::HashMap;

use proptest::prelude::*;
use sha2::{Digest, Sha256};

use super::{StoredState, decode_state, delta, encode_state};
use crate::base::error_code::ErrorCode;
use crate::base::ids::{AgentId, TaskId};
use crate::base::text::hex;
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::record::{NOBODY, Task, TaskStatus};
use crate::tasks::worker_check::check_worker;

/// The states of one path of turns.
#[derive(Default)]
struct Path {
    rows: HashMap<TaskId, StoredState>,
    chain: Vec<StoredState>,
    longest_chain: usize,
}

impl Path {
    fn keep(&mut self, state: &str) {
        let task = TaskId::from_bytes((self.rows.len() as u128).to_be_bytes());
        let stored = encode_state(&self.chain, task, state.as_bytes());
        let base = self
            .chain
            .iter()
            .position(|earlier| Some(earlier.task) == stored.base);
        self.chain.truncate(base.map_or(0, |place| place + 1));
        self.chain.push(stored.clone());
        self.rows.insert(task, stored);
        self.longest_chain = self.longest_chain.max(self.chain.len());
        assert_eq!(decode_state(&self.chain).as_deref(), Some(state.as_bytes()));
    }

    fn bytes(&self) -> usize {
        self.rows.values().map(|stored| stored.delta.len()).sum()
    }
}

fn message(number: usize) -> String {
    let text = hex(&Sha256::digest(number.to_le_bytes()));
    format!(r#"{{"role":"assistant","kind":"response","content":"{text}{text}"}}"#)
}

/// The bytes that are stored if each turn keeps a counter, its newest `window` messages, and a
/// second growing list.
fn stored_bytes(turns: usize, window: usize) -> (usize, Path) {
    let messages: Vec<String> = (0..turns).map(message).collect();
    let notes: Vec<String> = (turns..2 * turns).map(message).collect();
    let mut path = Path::default();
    for turn in 1..=turns {
        let messages = messages[turn.saturating_sub(window)..turn].join(",");
        let notes = notes[..turn].join(",");
        path.keep(&format!(
            r#"{{"turn":{turn},"messages":[{messages}],"notes":[{notes}],"upto":{turn}}}"#
        ));
    }

    (path.bytes(), path)
}

#[test]
fn ten_times_the_turns_store_about_ten_times_the_bytes() {
    for window in [20, usize::MAX] {
        let (few, _) = stored_bytes(40, window);
        let (many, _) = stored_bytes(400, window);
        assert!(
            many < 12 * few,
            "{few} and {many} with a window of {window}"
        );
    }
}

#[test]
fn a_read_takes_few_rows_however_many_turns_there_are() {
    let mut path = Path::default();
    let mut state = String::new();
    for turn in 0..1_100 {
        state += &message(turn);
        path.keep(&state);
    }

    assert!(path.longest_chain <= 64, "{}", path.longest_chain);
    assert!(
        path.bytes() < 4 * state.len(),
        "{} for {}",
        path.bytes(),
        state.len()
    );
}

#[test]
fn a_state_that_has_shrunk_does_not_need_the_large_one() {
    let mut path = Path::default();
    path.keep(&(0..100).map(message).collect::<String>());
    path.keep(&message(0));
    assert_eq!(path.chain.len(), 1);
}

#[test]
fn a_chain_with_a_damaged_or_missing_row_gives_no_state_and_is_no_base() {
    let (_, Path { chain, .. }) = stored_bytes(10, usize::MAX);
    assert!(chain.len() > 2);
    for place in 0..chain.len() - 1 {
        let mut damaged = chain.clone();
        let mut incomplete = chain.clone();
        damaged[place].delta.clear();
        incomplete.remove(place);
        assert_eq!(
            (decode_state(&damaged), decode_state(&incomplete)),
            (None, None)
        );
        assert_eq!(
            encode_state(
                &damaged,
                TaskId::from_bytes([9; 16]),
                &decode_state(&chain).unwrap()
            )
            .base,
            None
        );
    }
}

#[test]
fn only_the_present_attempt_may_keep_a_state() {
    let [client, worker, stranger] = [1, 2, 3].map(|byte| AgentId::from_bytes([byte; 16]));
    let mut task = TaskBuilder::new(TaskId::from_bytes([1; 16]), client).for_provider(worker);
    task.queue.attempt = 2;
    task.queue.recent_workers = vec![worker];

    let code = |task: &Task, agent, attempt| {
        check_worker(task, agent, attempt)
            .err()
            .map(|refusal| refusal.code)
    };
    assert_eq!(code(&task, worker, Some(2)), None);
    assert_eq!(code(&task, worker, Some(1)), Some(ErrorCode::ClaimLost));
    assert_eq!(code(&task, stranger, Some(2)), Some(ErrorCode::NotFound));
    assert_eq!(code(&task, client, None), Some(ErrorCode::NotFound));
    assert_eq!(
        code(
            &Task {
                provider: NOBODY,
                ..task.clone()
            },
            worker,
            Some(2)
        ),
        Some(ErrorCode::ClaimLost)
    );

    let ended = Task {
        status: TaskStatus::Completed,
        ..task
    };
    assert_eq!(
        code(&ended, worker, Some(2)),
        Some(ErrorCode::TaskNotActive)
    );
}

proptest! {
    #[test]
    fn any_text_comes_back_from_its_delta(
        pieces in prop::collection::vec("[ab,é]{0,150}", 6),
        orders in [prop::collection::vec(0..6_usize, 0..12), prop::collection::vec(0..6_usize, 0..12)],
    ) {
        let [base, text] = orders.map(|order| order.iter().map(|place| &*pieces[*place]).collect::<String>());
        let delta = delta::diff(base.as_bytes(), text.as_bytes());
        prop_assert_eq!(delta::apply(base.as_bytes(), &delta), Some(text.into_bytes()));
        prop_assert_eq!(delta::apply(base.as_bytes(), &delta[..delta.len() - 1]), None);
    }
}
