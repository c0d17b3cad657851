//! Requests to all nodes: confirm that presence was delivered, count or close connections, reload an app.
//!
//! Requests and replies are ordinary publications, so they arrive after the sender's earlier presence updates. A node
//! that does not reply in time is skipped.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tokio::sync::oneshot;

use super::Realtime;
use crate::pubsub::{Listener, Subscription};

/// The topic for requests to all nodes.
const NODES: &str = "v1-nodes";
/// The topic for requests that nodes of 92300d0 cannot read, so that nobody waits for their replies.
const NEWER_NODES: &str = "v1-nodes-2";
const ASK: &str = "ask";
const ANSWER: &str = "answer";
/// A message for a member of a group at this node.
pub(super) const GIVE: &str = "give";
/// How long a node may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The topic for replies to one node.
pub(super) fn answers_to(node: &str) -> SmolStr {
    smol_str::format_smolstr!("v1-node:{node}")
}

#[derive(Deserialize, Serialize)]
struct Question {
    number: u64,
    from: SmolStr,
    what: NodeRequest,
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) enum NodeRequest {
    /// Reply once all earlier presence updates have been delivered.
    Told,
    /// Close the connections of the peer with this topic; reply with their number.
    Remove(SmolStr),
    /// Flush the app's usage; reply with its connection count.
    Count(AppId),
    /// Reload the app.
    Changed(AppId),
    /// Record that the app has open interventions.
    Asked(AppId),
    /// Reply with the number of connections that receive this channel through a pattern.
    CountPatterns(AppId, SmolStr),
}

#[derive(Deserialize, Serialize)]
struct Answer {
    number: u64,
    value: usize,
}

/// Requests awaiting replies.
#[derive(Default)]
pub(super) struct Asking {
    numbers: AtomicU64,
    open: Mutex<HashMap<u64, Open>>,
    /// Callers waiting for presence to be delivered; they share one round trip.
    unsettled: Mutex<Unsettled>,
    heard: OnceLock<[Subscription; 3]>,
}

struct Open {
    missing: usize,
    sum: usize,
    done: oneshot::Sender<usize>,
}

#[derive(Default)]
struct Unsettled {
    is_asking: bool,
    waiting: Vec<oneshot::Sender<()>>,
}

struct TopicListener(Weak<Realtime>);

impl Listener for TopicListener {
    fn hear(&self, event: &str, payload: &Json) {
        let Some(realtime) = self.0.upgrade() else { return };
        match event {
            ASK => {
                if let Ok(question) = payload.parse() {
                    realtime.asked(question);
                }
            }
            ANSWER => {
                if let Ok(answer) = payload.parse() {
                    realtime.answered(&answer);
                }
            }
            GIVE => {
                if let Ok(given) = payload.parse() {
                    realtime.given(given);
                }
            }
            _ => {}
        }
    }
}

impl Realtime {
    /// Subscribes to requests and replies from other nodes.
    pub async fn join_nodes(self: &Arc<Self>) {
        if self.context.cluster.is_alone() {
            return;
        }
        let ears = Arc::new(TopicListener(self.myself.clone()));
        let answers = answers_to(&self.context.cluster.me().name);
        let heard = [
            self.context.pubsub.listen(NODES, 1, ears.clone()).await,
            self.context.pubsub.listen(NEWER_NODES, 1, ears.clone()).await,
            self.context.pubsub.listen(answers, 1, ears).await,
        ];
        let _once = self.asking.heard.set(heard);
    }

    /// Sends a request to the other nodes and returns the sum of their replies.
    pub(super) async fn ask(&self, what: NodeRequest) -> usize {
        let number = self.asking.numbers.fetch_add(1, Ordering::Relaxed);
        let (done, answered) = oneshot::channel();
        let topic = if matches!(what, NodeRequest::CountPatterns(..)) { NEWER_NODES } else { NODES };
        {
            // Under the lock, so that no reply is handled before the expected count is recorded.
            let mut open = self.asking.open.lock();
            let question =
                Json::of(&Question { number, from: self.context.cluster.me().name.as_str().into(), what });
            let asked = self.context.pubsub.publish_elsewhere(topic, ASK, &question);
            let members = self.context.cluster.members();
            let silent = members.borrow().nodes.iter().filter(|member| member.suspect).count();
            let missing = asked.saturating_sub(silent);
            if missing == 0 {
                return 0;
            }
            open.insert(number, Open { missing, sum: 0, done });
        }
        match tokio::time::timeout(ANSWER_WITHIN, answered).await {
            Ok(Ok(sum)) => sum,
            _ => self.asking.open.lock().remove(&number).map_or(0, |open| open.sum),
        }
    }

    fn answered(&self, answer: &Answer) {
        let mut open = self.asking.open.lock();
        let Some(question) = open.get_mut(&answer.number) else { return };
        question.sum += answer.value;
        question.missing -= 1;
        if question.missing == 0
            && let Some(question) = open.remove(&answer.number)
        {
            // The caller may have timed out.
            let _gone = question.done.send(question.sum);
        }
    }

    fn asked(&self, question: Question) {
        let Question { number, from, what } = question;
        let (pubsub, to) = (self.context.pubsub.clone(), answers_to(&from));
        let answer = move |value| {
            pubsub.publish_elsewhere(&to, ANSWER, &Json::of(&Answer { number, value }));
        };
        match what {
            NodeRequest::Told => self.presence.when_told(Box::new(move || answer(0))),
            NodeRequest::Remove(topic) => {
                answer(super::peer_of_topic(&topic).map_or(0, |(app, peer)| self.remove_here(app, peer)));
            }
            NodeRequest::CountPatterns(app, channel) => answer(self.pattern_subscribers_here(app, &channel)),
            NodeRequest::Asked(app) => {
                self.note_questions(app);
                answer(0);
            }
            NodeRequest::Changed(app) => {
                let Some(realtime) = self.myself.upgrade() else { return };
                tokio::spawn(async move {
                    realtime.read_again(app).await;
                    answer(0);
                });
            }
            NodeRequest::Count(app) => {
                let Some(realtime) = self.myself.upgrade() else { return };
                tokio::spawn(async move {
                    // The requesting node reads the usage from the store.
                    if let Err(error) = realtime.write_usage(app, 0).await {
                        tracing::warn!(%error, "cannot store an app's message usage");
                    }
                    answer(realtime.connections_here(app));
                });
            }
        }
    }

    /// Waits until earlier presence updates have been delivered on all nodes.
    pub(super) async fn settled(self: &Arc<Self>) {
        let (sender, settled) = oneshot::channel();
        {
            let mut unsettled = self.asking.unsettled.lock();
            unsettled.waiting.push(sender);
            if !std::mem::replace(&mut unsettled.is_asking, true) {
                tokio::spawn(self.clone().settle());
            }
        }
        // `settle` always replies.
        let _settled = settled.await;
    }

    /// Runs one round trip per batch of waiters until none are left.
    async fn settle(self: Arc<Self>) {
        loop {
            let waiting = {
                let mut unsettled = self.asking.unsettled.lock();
                if unsettled.waiting.is_empty() {
                    unsettled.is_asking = false;
                    return;
                }
                std::mem::take(&mut unsettled.waiting)
            };
            let (sender, told) = oneshot::channel();
            self.presence.when_told(Box::new(move || sender.send(()).unwrap_or_default()));
            let _told = told.await;
            self.ask(NodeRequest::Told).await;
            // A waiter may have been dropped.
            waiting.into_iter().for_each(|waiting| waiting.send(()).unwrap_or_default());
        }
    }

    /// Closes a peer's connections on all nodes and returns their number.
    pub async fn remove(&self, app: AppId, peer: &str) -> usize {
        self.remove_here(app, peer) + self.ask(NodeRequest::Remove(super::peer_topic(app, peer))).await
    }
}
