//! Generates random handlers, interrupts ("cuts") their attempts at random points, and replays them
//! until they end.

use serde_json::json;

use super::server::{Server, identity_of};
use crate::worker::replay::engine::Replay;
use crate::worker::replay::records::ROOT;

const SEEDS: u64 = 50;
const CUTS_MAX: u32 = 8;
const TURNS_MAX: u32 = 100_000;

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % limit
    }
}

enum Item {
    Write(String),
    /// Steps that begin together and run in parallel.
    Steps(Vec<Step>),
}

struct Step {
    name: &'static str,
    result: u32,
    body: Vec<Item>,
}

/// Generates the body of a handler or a step. `count` makes every text and every result unique.
fn make_body(random: &mut Random, count: &mut u32, depth: u32) -> Vec<Item> {
    let mut body = Vec::new();
    for _ in 0..random.below(4) + usize::from(depth == 0) * 2 {
        *count += 1;
        if depth == 3 || random.below(2) == 0 {
            body.push(Item::Write(format!("[{count}]")));
            continue;
        }

        let mut steps = Vec::new();
        for _ in 0..=random.below(3) {
            *count += 1;
            let name = ["step:a", "step:b"][random.below(2)];
            let result = *count;
            steps.push(Step {
                name,
                result,
                body: make_body(random, count, depth + 1),
            });
        }

        body.push(Item::Steps(steps));
    }

    body
}

/// The handler, or a step that has begun.
#[derive(Default)]
struct Branch<'a> {
    key: String,
    result: u32,
    rest: &'a [Item],
    open: Vec<Self>,
    /// The number of the commit that stores this step's result.
    commit: Option<u64>,
}

struct Attempt<'a> {
    replay: Replay,
    server: &'a mut Server,
    random: &'a mut Random,
    is_interleaved: bool,
}

impl Attempt<'_> {
    fn begin<'s>(&mut self, parent: &str, step: &'s Step) -> Branch<'s> {
        let key = self
            .replay
            .enter(parent, identity_of(step.name), true)
            .unwrap();
        if self
            .replay
            .records
            .get(&key)
            .is_some_and(|record| record.status.is_finished())
        {
            assert_eq!(
                self.replay.value(&key).unwrap(),
                step.result,
                "{key} has another's result"
            );
            assert!(
                !self.replay.restore_output(&key).unwrap(),
                "the stream lacks the output of {key}"
            );

            return Branch {
                key,
                commit: Some(0),
                ..Branch::default()
            };
        }

        let is_stored = self
            .server
            .records
            .values()
            .any(|record| record["result"] == step.result);
        assert!(!is_stored, "{key} runs twice");
        Branch {
            key,
            result: step.result,
            rest: &step.body,
            ..Branch::default()
        }
    }

    /// Performs one action in a branch, and returns whether the branch has ended.
    fn advance(&mut self, branch: &mut Branch<'_>) -> bool {
        let key = &branch.key;
        if !branch.open.is_empty() {
            let count = branch.open.len();
            let index = if self.is_interleaved {
                self.random.below(count)
            } else {
                count - 1
            };
            if self.advance(&mut branch.open[index]) {
                self.replay.leave(&branch.open.remove(index).key);
            }
        } else if let Some((item, rest)) = branch.rest.split_first() {
            branch.rest = rest;
            match item {
                Item::Write(text) => {
                    self.replay
                        .write(key, json!({ "type": "text", "text": text }).into())
                        .unwrap();
                }
                Item::Steps(steps) => {
                    branch.open = steps.iter().map(|step| self.begin(key, step)).collect()
                }
            }
        } else if let Some(number) = branch.commit {
            return self.replay.outbox.stored_commits >= number && self.replay.may_leave(key);
        } else {
            self.replay.settle_mark(key);
            assert!(!self.replay.is_stream_outdated());
            assert!(self.replay.leave_behind(key).is_empty());
            if key == ROOT {
                return true;
            }
            if self.replay.may_commit(key) {
                self.replay
                    .finish(key, |record| record.complete(json!(branch.result)));
                branch.commit = Some(self.replay.commit(key, std::slice::from_ref(key)));
            }
        }

        false
    }

    /// Runs one attempt. Returns true if the handler ended, and false if the attempt was
    /// interrupted.
    fn run(&mut self, body: &[Item], may_be_cut: bool) -> bool {
        let mut handler = Branch {
            rest: body,
            ..Branch::default()
        };

        for _ in 0..TURNS_MAX {
            if may_be_cut && self.random.below(30) == 0 {
                return false;
            }
            if self.random.below(2) == 0 {
                self.server.receive(&mut self.replay.outbox);
            } else if self.advance(&mut handler) {
                self.server.drain(&mut self.replay.outbox);
                return true;
            }
        }

        panic!("the handler is stuck");
    }
}

fn final_text(body: &[Item], random: &mut Random, cuts: u32, is_interleaved: bool) -> String {
    let mut server = Server::default();
    for number in 0..=cuts {
        let mut attempt = Attempt {
            replay: server.claim(),
            server: &mut server,
            random: &mut *random,
            is_interleaved,
        };
        if attempt.run(body, number < cuts) {
            break;
        }
    }

    server.text
}

/// Checks that the text contains the body's writes in order, starting at the offset `start`.
/// Returns the offset at which the last write ends.
fn check_order(text: &str, body: &[Item], start: usize) -> usize {
    body.iter().fold(start, |start, item| match item {
        Item::Write(own) => start + text[start..].find(own.as_str()).expect(own) + own.len(),
        Item::Steps(steps) => steps
            .iter()
            .map(|step| check_order(text, &step.body, start))
            .max()
            .unwrap(),
    })
}

#[test]
fn a_handler_that_is_cut_anywhere_writes_the_same_text_and_repeats_no_stored_step() {
    for seed in 1..=SEEDS {
        println!("seed {seed}");
        let random = &mut Random(seed);
        let body = make_body(random, &mut 0, 0);
        let undisturbed = final_text(&body, random, 0, false);
        check_order(&undisturbed, &body, 0);
        assert_eq!(final_text(&body, random, CUTS_MAX, false), undisturbed);
        // Interleaved steps may end in any order, so the text need not equal the undisturbed text.
        let interleaved = final_text(&body, random, CUTS_MAX, true);
        check_order(&interleaved, &body, 0);
        assert_eq!(interleaved.len(), undisturbed.len());
    }
}
