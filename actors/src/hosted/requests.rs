//! Sends requests to hosted agent instances for callers that have no WebSocket, such as HTTP
//! requests, timers and other agents. The responses may be streamed.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::client::RESTARTED;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{Failure, Inquiry, Part, Relayed, Visit};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::Notify;

use super::call_order::CallTicket;
use super::relay::{REROUTE_PAUSE, Relay};

/// How many bytes of one response may be buffered for its reader. The hosts' libraries pause well
/// below this.
const AHEAD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The host is told of the reader's progress each time the reader has consumed this many bytes.
const TAKEN_EVERY_BYTES: usize = 256 * 1024;
/// How often a request is tried while its instance keeps moving between nodes.
const MOVES_MAX: u32 = 100;

pub struct Requests {
    relay: Arc<Relay>,
    pending: Mutex<HashMap<u64, Pending>>,
}

/// The parts of a response that its reader has not yet consumed.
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

    pub(super) fn handle_part(&self, request_id: u64, part: Part) {
        if let Some(request) = self.pending.lock().get_mut(&request_id) {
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

    /// Fails the requests to a class that was deleted or transferred to another user.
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
    pub async fn send(self: &Arc<Self>, key: &Key, request: Inquiry) -> Answering {
        self.send_in_order(key, request, None).await
    }

    /// Like `send`, but drops `ticket` as soon as the request has been sent, which lets the
    /// caller's next call proceed.
    pub(super) async fn send_in_order(
        self: &Arc<Self>,
        key: &Key,
        request: Inquiry,
        mut ticket: Option<CallTicket>,
    ) -> Answering {
        let mut attempts = 0;
        loop {
            let owner = self.relay.owner(key);
            self.relay.until_clear(&owner).await;
            let mut response = self.send_to(owner, key, request.clone());
            drop(ticket.take());

            let first = response.next().await;
            attempts += 1;
            if !matches!(first, Part::Failed(Failure::Moved, _)) || attempts == MOVES_MAX {
                response.first = Some(first);
                return response;
            }
            tokio::time::sleep(REROUTE_PAUSE).await;
        }
    }

    /// Sends a request to one node, without following the instance if it moves.
    pub(super) fn send_to(
        self: &Arc<Self>,
        owner: NodeKey,
        key: &Key,
        request: Inquiry,
    ) -> Answering {
        let request_id = self.relay.number();
        let part_arrived = Arc::new(Notify::new());
        let buffer = Pending {
            class: key.class.clone(),
            owner: owner.clone(),
            parts: VecDeque::new(),
            bytes: 0,
            is_over: false,
            has_more: part_arrived.clone(),
        };

        self.pending.lock().insert(request_id, buffer);
        let requests = self.clone();
        let key = key.clone();
        let response = Answering {
            requests,
            key,
            owner,
            number: request_id,
            has_more: part_arrived,
            first: None,
            taken_bytes: 0,
            is_whole: false,
        };

        if !response.notify_owner(Visit::Ask(request_id, Box::new(request))) {
            self.handle_part(
                request_id,
                Part::Failed(
                    Failure::Moved,
                    "the agent's node cannot be reached. Retry later".into(),
                ),
            );
        }

        response
    }
}

/// A response that is being received. Dropping it before its end cancels the request.
pub struct Answering {
    requests: Arc<Requests>,
    key: Key,
    owner: NodeKey,
    number: u64,
    has_more: Arc<Notify>,
    /// The first part, if it has already been received.
    first: Option<Part>,
    /// The bytes that the reader has consumed since the last acknowledgement to the host.
    taken_bytes: usize,
    is_whole: bool,
}

impl Answering {
    /// Returns the next part. This must not be called after the last part.
    pub async fn next(&mut self) -> Part {
        if let Some(first) = self.first.take() {
            return first;
        }

        let part = loop {
            let next = self
                .requests
                .pending
                .lock()
                .get_mut(&self.number)
                .and_then(Pending::pop);
            if let Some(part) = next {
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

    /// Tells the host that all chunks before its flush request have been stored.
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
