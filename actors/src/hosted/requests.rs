//! Sends requests to hosted agent instances for callers that have no WebSocket, such as HTTP
//! requests, timers and other agents. The responses may be streamed.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::client::CALL_INTERRUPTED;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::{
    EdgeMessage, HostedMessage, InstanceFailure, InstanceRequest, ResponsePart,
};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::Notify;

use super::call_order::CallTicket;
use super::relay::{HostedRelay, REROUTE_PAUSE};

/// The maximum number of unread bytes that are buffered for one response. The libraries that hosts
/// use pause sending long before this limit is reached.
const BUFFERED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The host is told of the reader's progress each time the reader has consumed this many bytes.
const ACK_INTERVAL_BYTES: usize = 256 * 1024;
/// How many times a request is tried while its instance keeps moving between nodes.
const ATTEMPTS_MAX: u32 = 100;

pub struct InstanceRequests {
    relay: Arc<HostedRelay>,
    pending: Mutex<HashMap<u64, ResponseBuffer>>,
}

/// The parts of a response that its reader has not yet consumed.
struct ResponseBuffer {
    class: SmolStr,
    owner: NodeKey,
    parts: VecDeque<ResponsePart>,
    bytes: usize,
    has_last_part: bool,
    part_arrived: Arc<Notify>,
}

impl ResponseBuffer {
    fn push(&mut self, mut part: ResponsePart) {
        if self.has_last_part {
            return;
        }

        if self.bytes > BUFFERED_BYTES_MAX {
            part = ResponsePart::Failed(
                InstanceFailure::TooLarge,
                "the request failed, because the caller read the hosted agent's response too slowly".into(),
            );
        }

        self.has_last_part = part.is_last();
        self.bytes += part.bytes() + size_of::<ResponsePart>();
        self.parts.push_back(part);
        self.part_arrived.notify_one();
    }

    fn pop(&mut self) -> Option<ResponsePart> {
        self.parts
            .pop_front()
            .inspect(|part| self.bytes -= part.bytes() + size_of::<ResponsePart>())
    }
}

impl InstanceRequests {
    pub(super) fn new(relay: Arc<HostedRelay>) -> Self {
        Self {
            relay,
            pending: Mutex::default(),
        }
    }

    pub(super) fn handle_part(&self, request_id: u64, part: ResponsePart) {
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
            request.push(ResponsePart::Failed(
                InstanceFailure::NotRun,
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
            request.push(ResponsePart::Failed(
                InstanceFailure::Interrupted,
                CALL_INTERRUPTED.into(),
            ));
        }
    }

    /// Sends a request to an instance, and waits for the first part of the response. If the
    /// instance has moved, the request is sent again to its new owner.
    pub async fn send(
        self: &Arc<Self>,
        key: &InstanceKey,
        request: InstanceRequest,
    ) -> InstanceResponse {
        self.send_in_order(key, request, None).await
    }

    /// Like `send`, but keeps one caller's calls in order. `ticket` holds back the caller's next
    /// call, and is dropped as soon as this request has been sent.
    pub(super) async fn send_in_order(
        self: &Arc<Self>,
        key: &InstanceKey,
        request: InstanceRequest,
        mut ticket: Option<CallTicket>,
    ) -> InstanceResponse {
        let mut attempts = 0;
        loop {
            let owner = self.relay.owner(key);
            self.relay.wait_until_uncongested(&owner).await;
            let mut response = self.send_to(owner, key, request.clone());
            drop(ticket.take());

            let first = response.next().await;
            attempts += 1;
            if !matches!(first, ResponsePart::Failed(InstanceFailure::Moved, _))
                || attempts == ATTEMPTS_MAX
            {
                response.first_part = Some(first);
                return response;
            }
            tokio::time::sleep(REROUTE_PAUSE).await;
        }
    }

    /// Sends a request to one node, without following the instance if it moves.
    pub(super) fn send_to(
        self: &Arc<Self>,
        owner: NodeKey,
        key: &InstanceKey,
        request: InstanceRequest,
    ) -> InstanceResponse {
        let request_id = self.relay.random_id();
        let part_arrived = Arc::new(Notify::new());
        let buffer = ResponseBuffer {
            class: key.class.clone(),
            owner: owner.clone(),
            parts: VecDeque::new(),
            bytes: 0,
            has_last_part: false,
            part_arrived: part_arrived.clone(),
        };

        self.pending.lock().insert(request_id, buffer);
        let requests = self.clone();
        let key = key.clone();
        let response = InstanceResponse {
            requests,
            key,
            owner,
            request_id,
            part_arrived,
            first_part: None,
            unacknowledged_bytes: 0,
            is_complete: false,
        };

        if !response.notify_owner(EdgeMessage::Request(request_id, Box::new(request))) {
            self.handle_part(
                request_id,
                ResponsePart::Failed(
                    InstanceFailure::Moved,
                    "the agent's node cannot be reached. Retry later".into(),
                ),
            );
        }

        response
    }
}

/// A response that is being received. Dropping it before its end cancels the request.
pub struct InstanceResponse {
    requests: Arc<InstanceRequests>,
    key: InstanceKey,
    owner: NodeKey,
    request_id: u64,
    part_arrived: Arc<Notify>,
    /// The first part, if it has already been received.
    first_part: Option<ResponsePart>,
    /// The bytes that the reader has consumed since the last acknowledgement to the host.
    unacknowledged_bytes: usize,
    is_complete: bool,
}

impl InstanceResponse {
    /// Returns the next part. This must not be called after the last part.
    pub async fn next(&mut self) -> ResponsePart {
        if let Some(first) = self.first_part.take() {
            return first;
        }

        let part = loop {
            let next = self
                .requests
                .pending
                .lock()
                .get_mut(&self.request_id)
                .and_then(ResponseBuffer::pop);
            if let Some(part) = next {
                break part;
            }
            self.part_arrived.notified().await;
        };

        self.is_complete = part == ResponsePart::End;
        if let ResponsePart::Body(_) | ResponsePart::Chunk(_) = part {
            self.unacknowledged_bytes += part.bytes();
        }
        if self.unacknowledged_bytes >= ACK_INTERVAL_BYTES {
            let bytes = std::mem::take(&mut self.unacknowledged_bytes);
            self.notify_owner(EdgeMessage::ReadProgress(self.request_id, bytes));
        }
        part
    }

    /// Answers the host's flush request, which means that all of the host's earlier chunks have
    /// been stored. By convention, the answer is a `ReadProgress` message with 0 bytes.
    pub(super) fn confirm_flush(&self) {
        self.notify_owner(EdgeMessage::ReadProgress(self.request_id, 0));
    }

    /// Waits for the response to end, discarding its content.
    pub(super) async fn wait_for_end(mut self) -> Result<(), InstanceFailure> {
        loop {
            match self.next().await {
                ResponsePart::End => return Ok(()),
                ResponsePart::Failed(failure, _) => return Err(failure),
                _ => {}
            }
        }
    }

    fn notify_owner(&self, message: EdgeMessage) -> bool {
        self.requests.relay.send(
            &self.owner,
            HostedMessage::FromEdge(self.key.clone(), message),
        )
    }
}

impl Drop for InstanceResponse {
    fn drop(&mut self) {
        self.requests.pending.lock().remove(&self.request_id);
        if !self.is_complete {
            self.notify_owner(EdgeMessage::Cancel(self.request_id));
        }
    }
}
