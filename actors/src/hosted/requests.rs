//! Requests to an instance from callers without a socket, and their responses, which may be
//! streamed.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::client::RESTARTED;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{Failure, Inquiry, Part, Relayed, Visit};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::Notify;

use super::calls::CallPlace;
use super::relay::Relay;
use super::seats::REROUTE_PAUSE;

/// Bytes of one response buffered for its reader. Host libraries pause well below this.
const AHEAD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Consumed bytes between flow-control acknowledgements to the host.
const TAKEN_EVERY_BYTES: usize = 256 * 1024;
/// Attempts per request while the instance keeps moving between owners.
const MOVES_MAX: u32 = 100;

pub struct Requests {
    relay: Arc<Relay>,
    pending: Mutex<HashMap<u64, Pending>>,
}

struct Pending {
    class: SmolStr,
    owner: NodeKey,
    parts: VecDeque<Part>,
    bytes: usize,
    is_over: bool,
    has_more: Arc<Notify>,
}

impl Pending {
    fn push(&mut self, mut part: Part) {
        if self.is_over {
            return;
        }

        if self.bytes > AHEAD_BYTES_MAX {
            part = Part::Failed(
                Failure::TooLarge,
                "the request failed, because the caller read the hosted agent's response too slowly".into(),
            );
        }

        self.is_over = part.is_last();
        self.bytes += part.bytes() + size_of::<Part>();
        self.parts.push_back(part);
        self.has_more.notify_one();
    }

    fn pop(&mut self) -> Option<Part> {
        self.parts
            .pop_front()
            .inspect(|part| self.bytes -= part.bytes() + size_of::<Part>())
    }
}

impl Requests {
    pub(super) fn new(relay: Arc<Relay>) -> Self {
        Self {
            relay,
            pending: Mutex::default(),
        }
    }

    pub(super) fn handle_part(&self, number: u64, part: Part) {
        if let Some(request) = self.pending.lock().get_mut(&number) {
            request.push(part);
        }
    }

    pub(super) fn classes(&self) -> HashSet<SmolStr> {
        self.pending
            .lock()
            .values()
            .map(|request| request.class.clone())
            .collect()
    }

    /// Ends the requests to a class that has changed its owner.
    pub(super) fn fail_class(&self, class: &str) {
        for request in self
            .pending
            .lock()
            .values_mut()
            .filter(|request| request.class == class)
        {
            request.push(Part::Failed(
                Failure::NotRun,
                "the request failed, because the hosted agent's class was deleted or transferred to another user".into(),
            ));
        }
    }

    pub(super) fn owner_lost(&self, node: &NodeKey) {
        for request in self
            .pending
            .lock()
            .values_mut()
            .filter(|request| request.owner == *node)
        {
            request.push(Part::Failed(Failure::Interrupted, RESTARTED.into()));
        }
    }

    /// Sends a request to an instance, following it if it moves, and waits for the first part of
    /// the response.
    pub async fn send(self: &Arc<Self>, key: &Key, inquiry: Inquiry) -> Answering {
        self.send_in_order(key, inquiry, None).await
    }

    pub(super) async fn send_in_order(
        self: &Arc<Self>,
        key: &Key,
        inquiry: Inquiry,
        mut place: Option<CallPlace>,
    ) -> Answering {
        let mut moves = 0;
        loop {
            let owner = self.relay.owner(key);
            self.relay.until_clear(&owner).await;
            let mut answering = self.send_to(owner, key, inquiry.clone());
            drop(place.take());
            let first = answering.next().await;
            moves += 1;
            if !matches!(first, Part::Failed(Failure::Moved, _)) || moves == MOVES_MAX {
                answering.first = Some(first);
                return answering;
            }
            tokio::time::sleep(REROUTE_PAUSE).await;
        }
    }

    pub(super) fn send_to(
        self: &Arc<Self>,
        owner: NodeKey,
        key: &Key,
        inquiry: Inquiry,
    ) -> Answering {
        let number = self.relay.number();
        let has_more = Arc::new(Notify::new());
        let request = Pending {
            class: key.class.clone(),
            owner: owner.clone(),
            parts: VecDeque::new(),
            bytes: 0,
            is_over: false,
            has_more: has_more.clone(),
        };

        self.pending.lock().insert(number, request);
        let requests = self.clone();
        let key = key.clone();
        let answering = Answering {
            requests,
            key,
            owner,
            number,
            has_more,
            first: None,
            taken_bytes: 0,
            is_whole: false,
        };

        if !answering.notify_owner(Visit::Ask(number, Box::new(inquiry))) {
            self.handle_part(
                number,
                Part::Failed(
                    Failure::Moved,
                    "the agent's node cannot be reached. Retry later".into(),
                ),
            );
        }

        answering
    }
}

/// A response in progress. Dropping it cancels the rest.
pub struct Answering {
    requests: Arc<Requests>,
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
            if let Some(part) = self
                .requests
                .pending
                .lock()
                .get_mut(&self.number)
                .and_then(Pending::pop)
            {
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
            self.notify_owner(Visit::Taken(self.number, bytes));
        }
        part
    }

    /// Answers a host's `flush`.
    pub(super) fn confirm_flush(&self) {
        self.notify_owner(Visit::Taken(self.number, 0));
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

    fn notify_owner(&self, visit: Visit) -> bool {
        self.requests
            .relay
            .send(&self.owner, Relayed::Visit(self.key.clone(), visit))
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        self.requests.pending.lock().remove(&self.number);
        if !self.is_whole {
            self.notify_owner(Visit::GivenUp(self.number));
        }
    }
}
