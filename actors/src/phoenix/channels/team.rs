//! The topic `team:<id>`, on which a team's members exchange messages, vote and share knowledge.
//!
//! A *team* is a named group of agents.

use std::collections::BTreeMap;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TeamId, VoteId};
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::teams::{TeamAction, VoteChoice};
use muster_protocol::wire::topic::{event, team_member_topic};
use serde::Deserialize;

use super::{ClientPush, PushReply};
use crate::pubsub::Subscription;

pub struct TeamChannel {
    team: TeamId,
    agent: AgentId,
    _subscription: Subscription,
    /// If the agent is removed from the team, the server uses this subscription to remove the agent
    /// from the topic as well.
    _membership: Subscription,
}

#[derive(Deserialize)]
struct TeamMessagePayload {
    content: Json,
}

#[derive(Deserialize)]
struct CastVotePayload {
    vote_id: VoteId,
    option: VoteChoice,
}

impl TeamChannel {
    pub(super) async fn join(push: ClientPush<'_>, team_id: TeamId) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            reference,
            ..
        } = push;
        let core = &socket.core;
        let agent = socket
            .principal
            .acting_agent()
            .map_err(|_| ErrorCode::Unauthorized)?;

        // Subscribe before checking membership, so that a concurrent removal is not missed.
        let membership = core
            .pubsub
            .subscribe(&team_member_topic(team_id, agent), subscriber)
            .await;
        let subscription = core.pubsub.subscribe(subscriber.topic(), subscriber).await;
        let record = core.teams.get_for_member(team_id, agent).await?;
        // Record that the agent works for the team. An agent that has only now become a worker may
        // take the team's tasks, so notify the task queues.
        if core.teams.add_worker(team_id, agent).await? {
            core.queues.hints.agent_changed(agent);
        }

        subscriber.open(
            reference,
            &Json::from_value(&BTreeMap::from([("team", record.view())])),
        );
        Ok(Self {
            team: team_id,
            agent,
            _subscription: subscription,
            _membership: membership,
        })
    }

    pub(super) async fn push(
        &self,
        push: ClientPush<'_>,
        event_name: &str,
    ) -> Result<PushReply, Refusal> {
        let ClientPush {
            socket, payload, ..
        } = push;
        let payload = payload.json()?;
        let payload = payload.as_str();
        let environment = &socket.core.environment;
        let action = match event_name {
            event::TEAM_MESSAGE => {
                TeamAction::SendMessage(parse_checked::<TeamMessagePayload>(payload)?.content)
            }
            event::VOTE_OPEN => {
                let id = VoteId::new(environment.now(), environment.id_entropy());
                TeamAction::OpenVote(id, parse_checked(payload)?)
            }
            event::VOTE_CAST => {
                let cast: CastVotePayload = parse_checked(payload)?;
                TeamAction::CastBallot(cast.vote_id, cast.option)
            }
            event::KNOWLEDGE_ADD => TeamAction::AddKnowledge(parse_checked(payload)?),
            event::ESCALATE => TeamAction::Escalate(parse_checked(payload)?),
            event::ESCALATION_RESOLVE => TeamAction::Resolve(parse_checked(payload)?),
            event::KNOWLEDGE_REWARD => {
                let request = parse_checked(payload)?;
                let core = &socket.core;
                let rewarded = core
                    .teams
                    .reward(
                        &core.ledger,
                        &core.analytics,
                        self.team,
                        self.agent,
                        request,
                    )
                    .await;
                return rewarded.map(PushReply::Now);
            }
            _ => return Err(ErrorCode::UnknownEvent.into()),
        };

        socket
            .core
            .teams
            .perform_action(self.team, self.agent, action)
            .await
            .map(PushReply::Now)
    }
}
