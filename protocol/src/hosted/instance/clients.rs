//! An instance's clients: joins, leaves and state synchronisation.

use super::queue::Source;
use super::{Effect, Instance, Phase, Reread};
use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::hosted::client;
use crate::hosted::edge::Profile;
use crate::hosted::event::{Body, Closed, Event};
use crate::hosted::frame::{self, ToHost};
use crate::hosted::relay::{HostOrder, Numbered, Relayed, ToEdge};

/// A state sent this shortly before a client's own write arrived, or later, may have crossed it and
/// is resent.
const CROSSING_MS: u64 = 5_000;
/// How long the client must have stopped writing before that resend.
const QUIET_MS: u64 = 500;
/// How long clients of a lost node are kept. If only a link is cut, the instance moves meanwhile to
/// a node that both reach.
const ABSENT_MS: u64 = 3_000;

#[derive(Debug)]
pub(super) struct Client {
    pub node: NodeKey,
    pub profile: Profile,
    /// Whether the client's `connect` event was dispatched to a host.
    pub is_announced: bool,
    /// Whether the server closed the client, whose messages are then discarded.
    pub is_closed: bool,
    pub has_left: bool,
    told_at_ms: Option<u64>,
    wrote_at_ms: u64,
}

impl Instance {
    pub(super) fn join(&mut self, node: NodeKey, number: u64, profile: Profile) {
        if self.clients.contains_key(&number) {
            // The client's node lost its link to this one, so the client missed some output.
            return self.close(number, 1012, client::MESSAGE_LOST);
        }

        let is_back = profile.is_greeted || profile.is_inside;
        if is_back {
            // The previous owner may have stored a state without broadcasting it.
            self.stale.insert(number);
            self.doubt = Reread::Raised;
        }

        if profile.is_inside && self.run.phase != Phase::Claiming {
            let frames = frame::connections(self.start(), [(number, &profile)]);
            frames
                .into_iter()
                .for_each(|frame| self.order(HostOrder::Tell(frame)));
        }

        let client = Client {
            node,
            profile,
            is_announced: is_back,
            is_closed: false,
            has_left: false,
            told_at_ms: None,
            wrote_at_ms: 0,
        };
        self.clients.insert(number, Box::new(client));

        let most = self.limits.hosted_connections_max;
        if !is_back && self.clients.len() > most {
            self.dismiss(
                number,
                1013,
                &format!("an agent can have at most {most} connections"),
            );
        }
    }

    /// Handles a client's disconnect.
    pub(super) fn leave(&mut self, number: u64, closed: Numbered) {
        let is_stuck = self.is_seeking || self.now_ms < self.retry_at_ms || self.is_full();
        let Some(client) = self
            .clients
            .get_mut(&number)
            .filter(|client| !client.has_left)
        else {
            return;
        };

        client.has_left = true;
        // Messages sent just before leaving are still delivered, unless they would have to wait.
        if !client.is_announced && is_stuck {
            self.queue
                .extract(|waiting| waiting.source.is_client(number));
            return self.forget(number);
        }

        let calls = self.run.sent.iter();
        let calls = calls.filter(|(_, sent)| {
            sent.source.is_client(number) && matches!(sent.event, Event::Call { .. })
        });

        for n in calls.map(|(n, _)| *n).collect::<Vec<_>>() {
            self.tell(&ToHost::Cancel { i: self.start(), n });
        }

        self.enqueue(
            Source::Client(number, closed.seq),
            closed.event,
            None,
            closed.again,
        );
    }

    pub(super) fn close(&mut self, number: u64, code: u16, reason: &str) {
        if let Some(client) = self.clients.get_mut(&number) {
            client.is_closed = true;
        }
        self.tell_edge(number, ToEdge::Close(code, reason.into()));
    }

    /// Closes a client's socket without notifying the agent's code.
    pub(super) fn dismiss(&mut self, number: u64, code: u16, reason: &str) {
        self.close(number, code, reason);
        self.forget(number);
    }

    pub(super) fn dismiss_all(&mut self, code: u16, reason: &str) {
        while let Some(number) = self.clients.keys().next().copied() {
            self.dismiss(number, code, reason);
        }
    }

    pub(super) fn forget(&mut self, number: u64) {
        self.tell_edge(number, ToEdge::Gone);
        self.clients.remove(&number);
        self.paused.remove(&number);
    }

    pub(super) fn node_lost(&mut self, node: &NodeKey) {
        let theirs = self
            .clients
            .iter()
            .filter(|(_, client)| client.node == *node);
        self.absent
            .extend(theirs.map(|(number, _)| (self.now_ms + ABSENT_MS, *number)));
        self.give_up(|source| matches!(source, Source::Asker(asker, _) if asker == node));
        if self
            .placement
            .as_ref()
            .is_some_and(|placement| placement.node == *node)
        {
            self.host_lost();
        }
    }

    pub(super) fn run_client_deadlines(&mut self) {
        let now_ms = self.now_ms;
        while let Some((_, number)) = self.mixed_up.pop_front_if(|(at, _)| now_ms >= *at) {
            if self
                .clients
                .get(&number)
                .is_some_and(|client| now_ms >= client.wrote_at_ms + QUIET_MS)
            {
                self.stale.insert(number);
            }
        }

        while let Some((_, number)) = self
            .absent
            .pop_front_if(|(at, _)| self.is_owner && now_ms >= *at)
        {
            let Some(client) = self.clients.get(&number) else {
                continue;
            };

            self.out.push(Effect::Expel(client.node.clone(), number));
            self.leave(
                number,
                Numbered {
                    seq: 0,
                    event: Event::Closed(Closed::abnormal()),
                    again: false,
                },
            );
        }
    }

    /// Records that a client's write, received at `came_at_ms`, was accepted.
    pub(super) fn wrote(&mut self, number: u64, came_at_ms: u64) {
        let Some(client) = self.clients.get_mut(&number) else {
            return;
        };
        client.wrote_at_ms = self.now_ms;
        if client
            .told_at_ms
            .is_some_and(|told| came_at_ms < told + CROSSING_MS)
        {
            self.mixed_up.push_back((self.now_ms + QUIET_MS, number));
        }
    }

    pub(super) fn tell_edge(&mut self, number: u64, told: ToEdge) {
        if let Some(client) = self.clients.get(&number) {
            self.out.push(Effect::Send(
                client.node.clone(),
                Relayed::Client(number, told),
            ));
        }
    }

    /// Sends a client's updated profile to its edge.
    pub(super) fn share_profile(&mut self, number: u64) {
        if let Some(client) = self.clients.get(&number) {
            self.tell_edge(number, ToEdge::Profile(Box::new(client.profile.clone())));
        }
    }

    /// Sends a message to clients; it crosses to each node once.
    pub(super) fn write(&mut self, to: &[u64], body: &Body) {
        let mut by_node: Vec<(&NodeKey, Vec<u64>)> = Vec::new();
        for (number, client) in to
            .iter()
            .filter_map(|number| self.clients.get_key_value(number))
        {
            match by_node.iter_mut().find(|(node, _)| **node == client.node) {
                Some((_, numbers)) => numbers.push(*number),
                None => by_node.push((&client.node, vec![*number])),
            }
        }

        for (node, numbers) in by_node {
            self.out.push(Effect::Send(
                node.clone(),
                Relayed::Write(numbers, body.clone()),
            ));
        }
    }

    /// Sends a state to those of the clients that receive state frames, each in its own format.
    pub(super) fn show(&mut self, to: impl IntoIterator<Item = u64>, state: Option<Json>) {
        let Some(state) = state else { return };
        let (mut new, mut old) = (Vec::new(), Vec::new());
        for number in to {
            let Some(client) = self.clients.get_mut(&number) else {
                continue;
            };

            if client.profile.is_greeted && client.profile.protocol && !client.profile.raw {
                client.told_at_ms = Some(self.now_ms);
                if client.profile.prefixed {
                    old.push(number)
                } else {
                    new.push(number)
                }
            }
        }

        if !new.is_empty() {
            self.write(&new, &client::state(&state).into());
        }
        if !old.is_empty() {
            self.write(&old, &Body::Text(client::prefixed_state(&state).into()));
        }
    }
}
