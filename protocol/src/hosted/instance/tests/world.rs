//! A simulated instance with edges, a host and a store, each stepped by the test.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde_json::{Value, json};

use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::cluster::NodeMessage;
use crate::hosted::edge::{ClientProfile, ClientSocketAction, EdgeClient};
use crate::hosted::event::{HostedBody, InstanceEvent};
use crate::hosted::instance::{HostPlacement, HostedInstance, InstanceEffect, InstanceInput};
use crate::hosted::names::InstanceKey;
use crate::hosted::relay::{
    EdgeMessage, HostCommand, HostUpdate, HostedMessage, ResponsePart, ToEdge,
};
use crate::hosted::storage::{ClaimedInstance, InstanceStoreOperation, InstanceStoreResult};
use crate::limits::Limits;

/// A client: its edge, and what its page has seen.
pub struct Page {
    pub edge: EdgeClient,
    pub heard: Vec<String>,
    pub state: Option<u64>,
    pub closed: Option<u16>,
}

/// A host that counts: a call adds one to the state and gives it, a message comes back.
pub struct Host {
    pub start: u64,
    count: u64,
    pub frames: VecDeque<Value>,
}

pub struct World {
    pub instance: HostedInstance,
    pub now_ms: u64,
    pub starts: u64,
    pub host: Option<Host>,
    pub has_hosts: bool,
    pub stored: (u64, Option<Json>),
    pub saves: usize,
    pub reported_drops: usize,
    pub pages: BTreeMap<u64, Page>,
    pub responses: Vec<ResponsePart>,
    job: Option<InstanceStoreOperation>,
    to_owner: VecDeque<EdgeMessage>,
    to_edges: VecDeque<HostedMessage>,
}

pub fn node() -> NodeKey {
    NodeKey {
        name: "edge".into(),
        incarnation: 1,
    }
}

fn key() -> InstanceKey {
    InstanceKey {
        class: "counter".into(),
        name: "one".into(),
    }
}

/// All that is said here crosses between nodes, too.
fn carried(relayed: HostedMessage) -> HostedMessage {
    let message = NodeMessage::Hosted(Box::new(relayed.clone()));
    assert_eq!(
        NodeMessage::decode(&message.encode().unwrap()).unwrap(),
        message
    );
    relayed
}

impl Page {
    fn apply(&mut self, what: ClientSocketAction) {
        match what {
            _ if self.closed.is_some() => {}
            ClientSocketAction::Close(code, _) => self.closed = Some(code),
            ClientSocketAction::Write(body) => {
                let text = body.as_text().unwrap();
                self.state = serde_json::from_str::<Value>(text).unwrap_or_default()["state"]
                    .as_u64()
                    .or(self.state);
                self.heard.push(text.into());
            }
        }
    }
}

impl World {
    /// With so many clients, from number 1, that have been let in.
    pub fn new(limits: Limits, clients: u64) -> Self {
        let mut world = Self {
            instance: HostedInstance::new(key(), Arc::new(limits), true),
            now_ms: 0,
            starts: 0,
            host: None,
            has_hosts: true,
            stored: (0, Some(Json::from_value(&0))),
            saves: 0,
            reported_drops: 0,
            pages: BTreeMap::new(),
            responses: Vec::new(),
            job: None,
            to_owner: VecDeque::new(),
            to_edges: VecDeque::new(),
        };

        (1..=clients).for_each(|client| world.connect(client, "friend"));
        world.settle();
        world.pages.values_mut().for_each(|page| page.heard.clear());
        world
    }

    pub fn give(&mut self, input: InstanceInput) {
        if let Some(dormant) = self.instance.make_dormant() {
            self.instance = dormant.revive(key(), self.instance.limits.clone());
        }

        for effect in self.instance.handle_input(input, self.now_ms) {
            match effect {
                InstanceEffect::FindHost if self.has_hosts => {
                    self.starts += 1;
                    let start = self.starts;
                    let class = serde_json::from_str(r#"{"class":"counter"}"#).unwrap();
                    self.host = Some(Host {
                        start,
                        count: 0,
                        frames: VecDeque::new(),
                    });

                    let node = NodeKey {
                        name: "host".into(),
                        incarnation: 1,
                    };
                    self.give(InstanceInput::Placed(Box::new(HostPlacement {
                        node,
                        session: "s".into(),
                        run_id: start,
                        class,
                    })));
                }
                InstanceEffect::Store(job) => {
                    assert_eq!(self.job.replace(job), None, "one job at a time")
                }
                InstanceEffect::Send(_, relayed) => match carried(relayed) {
                    HostedMessage::ToHostNode(
                        _,
                        _,
                        HostCommand::Frame(frame) | HostCommand::Event(frame),
                    ) => {
                        self.host
                            .iter_mut()
                            .for_each(|host| host.frames.push_back(frame.parse().unwrap()));
                    }
                    HostedMessage::ToHostNode(..) => {}
                    relayed => self.to_edges.push_back(relayed),
                },
                InstanceEffect::DisconnectClient(_, client) => {
                    self.page(client).closed = Some(1012)
                }
                InstanceEffect::ReportDroppedMessages => self.reported_drops += 1,
                InstanceEffect::FindHost
                | InstanceEffect::CancelHostSearch
                | InstanceEffect::Call(..) => {}
            }
        }
    }

    pub fn page(&mut self, client: u64) -> &mut Page {
        self.pages.get_mut(&client).unwrap()
    }

    /// Connects a client. The host turns away any client that is no friend.
    pub fn connect(&mut self, client: u64, kind: &str) {
        self.connect_with_id(client, &format!("{kind} {client}"));
    }

    pub fn connect_with_id(&mut self, client: u64, id: &str) {
        let mut edge = EdgeClient::new(
            client,
            ClientProfile {
                id: id.into(),
                receives_sdk_frames: true,
                ..ClientProfile::default()
            },
        );
        edge.push(InstanceEvent::Connect(Vec::new()));
        self.to_owner.extend(edge.introduction());
        self.pages.insert(
            client,
            Page {
                edge,
                heard: Vec::new(),
                state: None,
                closed: None,
            },
        );
    }

    pub fn happen(&mut self, client: u64, event: InstanceEvent) {
        let visit = self.page(client).edge.push(event);
        self.to_owner.extend(visit);
    }

    pub fn say(&mut self, client: u64, text: &str) {
        self.happen(
            client,
            InstanceEvent::Message(HostedBody::Text(text.into())),
        );
    }

    pub fn call(&mut self, client: u64, id: usize) {
        self.say(
            client,
            &format!(r#"{{"type":"rpc","id":"{id}","method":"add","args":[]}}"#),
        );
    }

    pub fn write(&mut self, client: u64, state: u64) {
        self.page(client).state = Some(state);
        self.say(
            client,
            &format!(r#"{{"type":"cf_agent_state","state":{state}}}"#),
        );
    }

    pub fn owner_hears(&mut self) -> bool {
        let Some(visit) = self.to_owner.pop_front() else {
            return false;
        };
        carried(HostedMessage::FromEdge(key(), visit.clone()));
        self.give(InstanceInput::FromEdge(node(), visit));
        true
    }

    pub fn edge_hears(&mut self) -> bool {
        match self.to_edges.pop_front() {
            None => return false,
            Some(HostedMessage::Write(to, body)) => to.iter().for_each(|client| {
                self.page(*client)
                    .apply(ClientSocketAction::Write(body.clone()))
            }),
            Some(HostedMessage::Client(client, ToEdge::Ping)) => {
                if self.page(client).closed.is_none() {
                    self.to_owner.push_back(EdgeMessage::Pong(client));
                }
            }
            Some(HostedMessage::Client(client, told)) => {
                let has_moved = matches!(told, ToEdge::Moved(_));
                let page = self.pages.get_mut(&client).unwrap();
                page.edge
                    .handle_owner_message(told)
                    .into_iter()
                    .for_each(|what| page.apply(what));
                if has_moved {
                    self.to_owner.extend(page.edge.introduction());
                }
            }
            Some(HostedMessage::Respond(_, part)) => self.responses.push(part),
            Some(other) => panic!("{other:?}"),
        }

        true
    }

    pub fn host_says(&mut self, mut frame: Value) {
        frame["i"] = self.starts.into();
        self.give(InstanceInput::HostUpdate(
            self.starts,
            HostUpdate::Frame(frame.to_string()),
        ));
    }

    pub fn host_acts(&mut self) -> bool {
        let Some(host) = &mut self.host else {
            return false;
        };
        let Some(frame) = host.frames.pop_front() else {
            return false;
        };

        let c = &frame["c"];
        let n = frame["n"].as_u64().unwrap_or(0);
        host.count = frame["state"]
            .as_u64()
            .or(frame["value"].as_u64())
            .unwrap_or(host.count)
            + u64::from(frame["t"] == "call");

        let done = json!({ "t": "done", "n": n, "value": host.count });
        let says = match frame["t"].as_str().unwrap() {
            "connect" if frame["id"].as_str().unwrap().starts_with("friend") => {
                vec![
                    json!({ "t": "connection", "c": c, "state": { "n": 1 } }),
                    done,
                ]
            }
            "connect" => vec![json!({ "t": "close", "c": c, "code": 4000 }), done],
            "call" => vec![json!({ "t": "state", "value": host.count }), done],
            "write" => vec![
                json!({ "t": "state", "value": host.count, "from": c }),
                done,
            ],
            "message" => vec![json!({ "t": "send", "to": c, "text": frame["text"] }), done],
            "stop" => vec![json!({ "t": "stopped" })],
            "start" | "closed" | "notice" => vec![done],
            _ => Vec::new(),
        };
        says.into_iter().for_each(|frame| self.host_says(frame));
        true
    }

    fn run(&mut self, job: InstanceStoreOperation) -> InstanceStoreResult {
        match job {
            InstanceStoreOperation::Claim => {
                self.stored.0 += 1;
                InstanceStoreResult::Claimed(Box::new(ClaimedInstance {
                    epoch: self.stored.0,
                    state: self.stored.1.clone(),
                    ..ClaimedInstance::default()
                }))
            }
            InstanceStoreOperation::Read => InstanceStoreResult::Read(Some(self.stored.clone())),
            InstanceStoreOperation::Save(epoch, _) | InstanceStoreOperation::Command(epoch, _)
                if epoch != self.stored.0 =>
            {
                InstanceStoreResult::Fenced
            }
            InstanceStoreOperation::Save(_, change) => {
                self.saves += 1;
                self.stored.1 = change.state;
                InstanceStoreResult::Written
            }
            InstanceStoreOperation::Command(..) => InstanceStoreResult::CommandFinished(Ok(None)),
            InstanceStoreOperation::DeleteIfEmpty(_) => InstanceStoreResult::Written,
        }
    }

    pub fn store_answers(&mut self) -> bool {
        let Some(job) = self.job.take() else {
            return false;
        };
        let outcome = self.run(job);
        self.give(InstanceInput::StoreFinished(outcome));
        true
    }

    pub fn host_dies(&mut self) {
        if let Some(host) = self.host.take() {
            self.give(InstanceInput::HostUpdate(host.start, HostUpdate::Lost));
        }
    }

    /// The owner dies. Its pending store job still commits, but nobody learns the result.
    pub fn owner_dies(&mut self) {
        if let Some(job) = self.job.take() {
            self.run(job);
        }

        (self.host, self.to_owner, self.to_edges) = Default::default();
        self.instance = HostedInstance::new(key(), self.instance.limits.clone(), true);
        for page in self.pages.values_mut() {
            page.edge
                .owner_lost()
                .into_iter()
                .for_each(|what| page.apply(what));
            self.to_owner.extend(page.edge.introduction());
        }
    }

    pub fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        self.give(InstanceInput::DeadlinePassed);
    }

    /// Lets all happen that takes no time.
    pub fn settle(&mut self) {
        while self.owner_hears() || self.host_acts() || self.store_answers() || self.edge_hears() {}
    }

    /// The same with all that does.
    pub fn come_to_rest(&mut self) {
        self.settle();
        while let Some(due_ms) = self.instance.due_ms() {
            self.pass(due_ms.saturating_sub(self.now_ms));
            self.settle();
        }
    }
}
