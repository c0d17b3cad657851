//! Requests to an instance from callers without a socket, and their responses, which may be streamed.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::client::RESTARTED;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{Failure, Inquiry, Part, Relayed, Visit};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::Notify;

use super::Hosted;
use super::calls::Turn;
use super::seats::REROUTE_PAUSE;

/// Bytes of one response buffered for its reader. Host libraries pause well below this.
const AHEAD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Consumed bytes between flow-control acknowledgements to the host.
const TAKEN_EVERY_BYTES: usize = 256 * 1024;
/// Attempts per request while the instance keeps moving between owners.
const MOVES_MAX: u32 = 100;

#[derive(Default)]
pub(super) struct Askers(Mutex<HashMap<u64, Asker>>);

struct Asker {
    class: SmolStr,
    owner: NodeKey,
    parts: VecDeque<Part>,
    bytes: usize,
    is_over: bool,
    has_more: Arc<Notify>,
}

impl Asker {
    fn push(&mut self, mut part: Part) {
        if self.is_over {
            return;
        }
        if self.bytes > AHEAD_BYTES_MAX {
            part = Part::Failed(Failure::TooLarge, "the agent sends faster than it is read".into());
        }
        self.is_over = part.is_last();
        self.bytes += part.bytes() + size_of::<Part>();
        self.parts.push_back(part);
        self.has_more.notify_one();
    }

    fn pop(&mut self) -> Option<Part> {
        self.parts.pop_front().inspect(|part| self.bytes -= part.bytes() + size_of::<Part>())
    }
}

impl Askers {
    pub fn answer(&self, number: u64, part: Part) {
        if let Some(asker) = self.0.lock().get_mut(&number) {
            asker.push(part);
        }
    }

    pub fn classes(&self) -> HashSet<SmolStr> {
        self.0.lock().values().map(|asker| asker.class.clone()).collect()
    }

    /// Ends the requests to a class that has changed its owner.
    pub fn fail_class(&self, class: &str) {
        for asker in self.0.lock().values_mut().filter(|asker| asker.class == class) {
            asker.push(Part::Failed(Failure::NotRun, "the class has a new owner, or was deleted".into()));
        }
    }

    pub fn owner_lost(&self, node: &NodeKey) {
        for asker in self.0.lock().values_mut().filter(|asker| asker.owner == *node) {
            asker.push(Part::Failed(Failure::Interrupted, RESTARTED.into()));
        }
    }
}

/// A response in progress. Dropping it cancels the rest.
pub struct Answering {
    hosted: Arc<Hosted>,
    key: Key,
    owner: NodeKey,
    number: u64,
    has_more: Arc<Notify>,
    first: Option<Part>,
    taken_bytes: usize,
    is_whole: bool,
}

impl Answering {
    /// Returns the next part. Must not be called after the last.
    pub async fn next(&mut self) -> Part {
        if let Some(first) = self.first.take() {
            return first;
        }
        let part = loop {
            if let Some(part) = self.hosted.askers.0.lock().get_mut(&self.number).and_then(Asker::pop) {
                break part;
            }
            self.has_more.notified().await;
        };
        self.is_whole = part == Part::End;
        if let Part::Body(_) | Part::Chunk(_) = part {
            self.taken_bytes += part.bytes();
        }
        if self.taken_bytes >= TAKEN_EVERY_BYTES {
            let bytes = std::mem::take(&mut self.taken_bytes);
            self.tell(Visit::Taken(self.number, bytes));
        }
        part
    }

    /// Waits for the response to end, discarding its content.
    pub(super) async fn ended(mut self) -> Result<(), Failure> {
        loop {
            match self.next().await {
                Part::End => return Ok(()),
                Part::Failed(failure, _) => return Err(failure),
                _ => {}
            }
        }
    }

    fn tell(&self, visit: Visit) -> bool {
        self.hosted.send(&self.owner, Relayed::Visit(self.key.clone(), visit))
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        self.hosted.askers.0.lock().remove(&self.number);
        if !self.is_whole {
            self.tell(Visit::GivenUp(self.number));
        }
    }
}

impl Hosted {
    /// Sends a request to an instance, following it if it moves, and waits for the first part of the response.
    pub async fn ask(self: &Arc<Self>, key: &Key, inquiry: Inquiry) -> Answering {
        self.ask_in_turn(key, inquiry, None).await
    }

    pub(super) async fn ask_in_turn(
        self: &Arc<Self>,
        key: &Key,
        inquiry: Inquiry,
        mut turn: Option<Turn>,
    ) -> Answering {
        let mut moves = 0;
        loop {
            let owner = self.owner(key);
            self.until_clear(&owner).await;
            let mut answering = self.ask_at(owner, key, inquiry.clone());
            drop(turn.take());
            let first = answering.next().await;
            moves += 1;
            if !matches!(first, Part::Failed(Failure::Moved, _)) || moves == MOVES_MAX {
                answering.first = Some(first);
                return answering;
            }
            tokio::time::sleep(REROUTE_PAUSE).await;
        }
    }

    pub(super) fn ask_at(self: &Arc<Self>, owner: NodeKey, key: &Key, inquiry: Inquiry) -> Answering {
        let (number, has_more) = (self.number(), Arc::new(Notify::new()));
        let asker = Asker {
            class: key.class.clone(),
            owner: owner.clone(),
            parts: VecDeque::new(),
            bytes: 0,
            is_over: false,
            has_more: has_more.clone(),
        };
        self.askers.0.lock().insert(number, asker);
        let (hosted, key) = (self.clone(), key.clone());
        let answering =
            Answering { hosted, key, owner, number, has_more, first: None, taken_bytes: 0, is_whole: false };
        if !answering.tell(Visit::Ask(number, Box::new(inquiry))) {
            self.askers
                .answer(number, Part::Failed(Failure::Moved, "the agent's node cannot be reached".into()));
        }
        answering
    }
}
