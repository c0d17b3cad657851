//! Decides who may connect to each Phoenix socket, and who may join (subscribe to) each topic.
//! Every join is authorised here, except that `actors/src/teams.rs` checks team membership. The
//! realtime channels at `/v1` have their own rules, in `protocol/src/realtime/grant.rs`.

use crate::agents::account::{CredentialKind, Principal, Scope};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, UserId};
use crate::tasks::record::TaskParties;
use crate::wire::topic::{AnalyticsScope, Mount, Topic};

/// Checks that the caller may open this socket. An agent's key and its session are treated alike.
///
/// # Errors
/// Fails with `forbidden`. The message says where to connect instead.
pub fn may_connect(mount: Mount, principal: &Principal) -> Result<(), Refusal> {
    let is_user = principal.kind == CredentialKind::UserToken;
    let (is_allowed, message) = match mount {
        Mount::Agent => (
            !is_user,
            "/socket/agent requires an agent key or session. With a user token, connect to /socket/hirer or /socket",
        ),
        Mount::Hirer => (
            is_user,
            "/socket/hirer requires a user token. With an agent key or session, connect to /socket/agent or /socket",
        ),
        Mount::Main => (true, ""),
        Mount::User => (
            principal.agent.is_some(),
            "/user_socket requires the `agent_id` parameter when you connect with a user \
                token. Set it to the id of one of your agents",
        ),
    };

    let forbidden = |message: &str| Refusal::with_message(ErrorCode::Forbidden, message);
    if !is_allowed {
        return Err(forbidden(message));
    }

    principal
        .require(Scope::Connect)
        .map_err(|_| forbidden("opening a socket requires a credential with the scope `connect`"))
}

/// Checks that the caller may join a topic. For the topics of a task, `task` describes that task if
/// it exists.
///
/// # Errors
/// Fails with `unauthorized`. The error is the same for somebody else's topic and for a topic that
/// does not exist, so it reveals nothing.
pub fn may_join(
    principal: &Principal,
    topic: Topic,
    task: Option<&TaskParties>,
) -> Result<(), Refusal> {
    let allowed = match topic {
        // Only the agent itself.
        Topic::Agent(id) | Topic::Messages(id) => id.is_some() && id == principal.agent,
        // Only the user themselves.
        Topic::Hirer(id) => id.is_some() && id == principal.user,
        Topic::TaskStream(_) => task.is_some_and(|task| may_read_stream(principal, task)),
        Topic::Task(_) => task.is_some_and(|task| is_party(principal, task)),
        Topic::Discovery => true,
        // This check is not sufficient. The calling code must also use `may_join_between` to check
        // that the agent is one of the negotiation's two agents.
        Topic::Negotiation(id) => id.is_some() && principal.agent.is_some(),
        // The calling code must also use `may_join_between` to check that the agent is one of the
        // channel's two agents.
        Topic::Payment(id) => id.is_some() && principal.agent.is_some(),
        // The team's actor also checks that the agent is a member.
        Topic::Team(id) => id.is_some() && principal.agent.is_some(),
        // These topics are authorised by `may_see_analytics` instead.
        Topic::Analytics(_) => false,
    };

    if allowed {
        Ok(())
    } else {
        Err(ErrorCode::Unauthorized.into())
    }
}

/// Checks that the caller may see analytics. An agent's analytics are visible to the agent and its
/// owner. A user's analytics are visible to the user and their agents. Anybody may see global
/// analytics.
///
/// The meaning of `owner` depends on `scope`. If the scope is an agent, pass the owner of that
/// agent. If the scope is a user, pass the owner of the calling agent.
///
/// # Errors
/// Fails with `unauthorized`, also if the agent or user does not exist.
pub fn may_see_analytics(
    principal: &Principal,
    scope: AnalyticsScope,
    owner: Option<UserId>,
) -> Result<(), Refusal> {
    let is_owner = |owner: Option<UserId>| owner.is_some() && owner == principal.user;
    let allowed = match scope {
        AnalyticsScope::Agent(agent) => {
            agent.is_some() && (agent == principal.agent || is_owner(owner))
        }
        AnalyticsScope::User(user) => {
            let is_users_agent = user.is_some() && principal.agent.is_some() && owner == user;
            is_owner(user) || is_users_agent
        }
        AnalyticsScope::Global => true,
    };

    if allowed {
        Ok(())
    } else {
        Err(ErrorCode::Unauthorized.into())
    }
}

/// Checks that a principal is one of the two agents of a record, such as a negotiation. `agents` is
/// `None` if the record does not exist.
///
/// # Errors
/// Fails with `unauthorized`, also if the record does not exist.
pub fn may_join_between(
    principal: &Principal,
    agents: Option<[AgentId; 2]>,
) -> Result<(), Refusal> {
    match (principal.agent, agents) {
        (Some(agent), Some(agents)) if agents.contains(&agent) => Ok(()),
        _ => Err(ErrorCode::Unauthorized.into()),
    }
}

/// Returns whether the caller may read a task's stream. The task's provider, its client and the
/// client's owner may do so.
#[must_use]
pub fn may_read_stream(principal: &Principal, task: &TaskParties) -> bool {
    ReaderIdentity::from(principal).may_read_stream(task)
}

/// The identity that a stream stores for each reader, so that it can check the reader's access
/// again when the task is reassigned.
#[derive(Clone, Copy, Debug)]
pub struct ReaderIdentity {
    agent: Option<AgentId>,
    user: Option<UserId>,
    /// Whether the reader keeps its access even if the task's client or provider changes. This is
    /// true for the task's end user, and for the readers of one of the task's ancestors.
    is_granted: bool,
    /// Whether the reader gets only what `outsiders` shows of the task's questions and error.
    pub is_outsider: bool,
}

impl From<&Principal> for ReaderIdentity {
    fn from(principal: &Principal) -> Self {
        Self {
            agent: principal.agent,
            user: principal.user,
            is_granted: false,
            is_outsider: false,
        }
    }
}

impl ReaderIdentity {
    pub const GRANTED: Self = Self {
        agent: None,
        user: None,
        is_granted: true,
        is_outsider: false,
    };
    pub const OUTSIDER: Self = Self {
        is_outsider: true,
        ..Self::GRANTED
    };

    /// Returns whether this reader may read the task's stream. The task's provider, its client and
    /// the client's owner may do so, as may a reader with `is_granted`.
    #[must_use]
    pub fn may_read_stream(&self, task: &TaskParties) -> bool {
        self.is_granted
            || self.is_party(task)
            || self.user.is_some() && self.user == task.client_owner
    }

    fn is_party(&self, task: &TaskParties) -> bool {
        self.agent
            .is_some_and(|agent| agent == task.provider || agent == task.client)
    }
}

/// Returns whether the caller acts as the task's client or provider. An agent's owner counts only
/// when explicitly acting as that agent.
#[must_use]
pub fn is_party(principal: &Principal, task: &TaskParties) -> bool {
    ReaderIdentity::from(principal).is_party(task)
}

/// Checks that the caller may write chunks to a task's stream, complete the task or fail it. Only
/// the task's provider may do so.
///
/// # Errors
/// Fails with `unauthorized` for any other caller or an unknown task, and with `forbidden` if the
/// credential lacks the `write` scope.
pub fn may_emit(principal: &Principal, task: Option<&TaskParties>) -> Result<(), Refusal> {
    principal.require(Scope::Write)?;
    match (principal.agent, task) {
        (Some(agent), Some(task)) if agent == task.provider => Ok(()),
        _ => Err(ErrorCode::Unauthorized.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agents::account::Scopes;
    use crate::base::ids::{CredentialId, NegotiationId, PaymentChannelId, TaskId, UserId};
    use crate::base::time::Timestamp;
    use crate::tasks::record::claim_kind::ClaimKind;

    fn agent_id(n: u8) -> AgentId {
        AgentId::new(Timestamp::from_unix_ms(1), [n; 10])
    }

    fn user_id(n: u8) -> UserId {
        UserId::new(Timestamp::from_unix_ms(1), [n; 10])
    }

    fn principal(kind: CredentialKind, agent: Option<u8>, user: Option<u8>) -> Principal {
        Principal {
            credential: CredentialId::new(Timestamp::from_unix_ms(1), [9; 10]),
            kind,
            agent: agent.map(agent_id),
            user: user.map(user_id),
            scopes: Scopes::ALL,
            expires_at: None,
            revocations_seen: 0,
            revocation_id: None,
            staff: None,
            tenant: crate::limits::Tenant::OPERATOR,
            address: None,
        }
    }

    #[test]
    fn each_socket_takes_whoever_it_is_for() {
        use CredentialKind::*;
        for (mount, agent_key, user_token, session) in [
            (Mount::Agent, true, false, true),
            (Mount::Hirer, false, true, false),
            (Mount::Main, true, true, true),
            (Mount::User, true, false, true),
        ] {
            let opens =
                |kind, agent, user| may_connect(mount, &principal(kind, agent, user)).is_ok();
            assert_eq!(opens(AgentKey, Some(1), None), agent_key, "{mount:?}");
            assert_eq!(opens(UserToken, None, Some(1)), user_token, "{mount:?}");
            assert_eq!(opens(Session, Some(1), None), session, "{mount:?}");
            let is_of_agents = [Mount::Main, Mount::User].contains(&mount);
            assert_eq!(
                opens(UserToken, Some(1), Some(1)),
                is_of_agents || user_token,
                "{mount:?} as an agent"
            );

            let reader = Principal {
                scopes: Scopes::from_list(&[Scope::Read]),
                ..principal(AgentKey, Some(1), None)
            };
            assert!(
                may_connect(mount, &reader).is_err(),
                "{mount:?} without the connect scope"
            );
        }
    }

    #[test]
    fn own_topics_only() {
        let agent = principal(CredentialKind::AgentKey, Some(1), None);
        let user = principal(CredentialKind::UserToken, None, Some(1));
        let refused = Err(Refusal::new(ErrorCode::Unauthorized));
        assert_eq!(
            may_join(&agent, Topic::Agent(Some(agent_id(1))), None),
            Ok(())
        );

        assert_eq!(
            may_join(&agent, Topic::Agent(Some(agent_id(2))), None),
            refused
        );
        assert_eq!(may_join(&agent, Topic::Agent(None), None), refused);
        assert_eq!(may_join(&user, Topic::Agent(None), None), refused);
        assert_eq!(
            may_join(&user, Topic::Hirer(Some(user_id(1))), None),
            Ok(())
        );

        assert_eq!(
            may_join(&user, Topic::Hirer(Some(user_id(2))), None),
            refused
        );
        assert_eq!(may_join(&agent, Topic::Hirer(None), None), refused);
        assert_eq!(may_join(&agent, Topic::Discovery, None), Ok(()));
    }

    #[test]
    fn a_task_is_joined_by_its_two_agents_alone() {
        let task = TaskParties {
            client: agent_id(1),
            client_owner: Some(user_id(1)),
            provider: agent_id(2),
            claim: ClaimKind::NotBegun,
            has_plain_chunk_keys: false,
            parent: None,
        };

        let topic = Topic::Task(Some(TaskId::new(Timestamp::from_unix_ms(1), [0; 10])));
        let refused = Err(Refusal::new(ErrorCode::Unauthorized));
        let user = |agent, user| principal(CredentialKind::UserToken, agent, Some(user));
        for (who, joins) in [
            (principal(CredentialKind::AgentKey, Some(1), None), true),
            (principal(CredentialKind::Session, Some(2), None), true),
            (principal(CredentialKind::AgentKey, Some(3), None), false),
            (user(Some(1), 1), true),
            (user(None, 1), false),
            (user(Some(3), 1), false),
        ] {
            assert_eq!(may_join(&who, topic, Some(&task)).is_ok(), joins, "{who:?}");
            assert_eq!(may_join(&who, topic, None), refused, "unknown task");
        }
    }

    /// Only an agent, and its owner acting as that agent, may read the agent's messages.
    #[test]
    fn messages_are_for_the_agent_alone() {
        let session = principal(CredentialKind::Session, Some(1), None);
        let owner = principal(CredentialKind::UserToken, Some(1), Some(1));
        let user = principal(CredentialKind::UserToken, None, Some(1));
        let refused = Err(Refusal::new(ErrorCode::Unauthorized));
        for who in [&session, &owner] {
            assert_eq!(
                may_join(who, Topic::Messages(Some(agent_id(1))), None),
                Ok(())
            );
            assert_eq!(
                may_join(who, Topic::Messages(Some(agent_id(2))), None),
                refused
            );
            assert_eq!(may_join(who, Topic::Messages(None), None), refused);
        }

        assert_eq!(
            may_join(&user, Topic::Messages(Some(agent_id(1))), None),
            refused
        );
        assert_eq!(may_join(&user, Topic::Messages(None), None), refused);
    }

    #[test]
    fn figures_are_for_the_agent_and_its_owner() {
        let agent = |n| principal(CredentialKind::AgentKey, Some(n), None);
        let user = |n| principal(CredentialKind::UserToken, None, Some(n));
        let of_agent = AnalyticsScope::Agent(Some(agent_id(1)));
        let of_user = AnalyticsScope::User(Some(user_id(1)));
        let may = |who: Principal, scope, owner: Option<u8>| {
            may_see_analytics(&who, scope, owner.map(user_id)).is_ok()
        };
        assert!(
            may(agent(1), of_agent, None)
                && may(agent(1), of_agent, Some(1))
                && may(user(1), of_agent, Some(1))
        );

        assert!(
            !may(agent(2), of_agent, Some(1)),
            "not even another agent of the same owner"
        );
        assert!(
            !may(user(2), of_agent, Some(1)) && !may(user(1), of_agent, None),
            "another's, and nobody's"
        );

        assert!(may(user(1), of_user, None) && may(agent(1), of_user, Some(1)));
        assert!(
            !may(user(2), of_user, None)
                && !may(agent(1), of_user, Some(2))
                && !may(agent(1), of_user, None)
        );

        for nothing in [AnalyticsScope::Agent(None), AnalyticsScope::User(None)] {
            assert!(
                !may(agent(1), nothing, None)
                    && !may(user(1), nothing, None)
                    && !may(user(1), nothing, Some(1))
            );
        }

        assert!(
            may(agent(1), AnalyticsScope::Global, None)
                && may(user(1), AnalyticsScope::Global, None)
        );
        let joined = may_join(&agent(1), Topic::Analytics(of_agent), None);
        assert_eq!(
            joined,
            Err(Refusal::new(ErrorCode::Unauthorized)),
            "asked elsewhere"
        );
    }

    #[test]
    fn what_is_between_two_is_for_the_two() {
        let agent = |n| principal(CredentialKind::AgentKey, Some(n), None);
        let owner = || principal(CredentialKind::UserToken, None, Some(1));
        let acting = principal(CredentialKind::UserToken, Some(2), Some(1));
        let two = Some([agent_id(1), agent_id(2)]);
        let refused = Err(Refusal::new(ErrorCode::Unauthorized));
        for (who, joins) in [
            (agent(1), true),
            (agent(2), true),
            (agent(3), false),
            (owner(), false),
            (acting, true),
        ] {
            assert_eq!(may_join_between(&who, two).is_ok(), joins, "{who:?}");
            assert_eq!(may_join_between(&who, None), refused, "unknown");
        }

        let topic = Topic::Negotiation(Some(NegotiationId::new(
            Timestamp::from_unix_ms(1),
            [0; 10],
        )));
        assert_eq!(may_join(&owner(), topic, None), refused);
        assert_eq!(may_join(&agent(1), Topic::Negotiation(None), None), refused);

        let channel = PaymentChannelId::new(Timestamp::from_unix_ms(1), [0; 10]);
        assert_eq!(
            may_join(&agent(1), Topic::Payment(Some(channel)), None),
            Ok(())
        );
        assert_eq!(may_join(&agent(1), Topic::Payment(None), None), refused);

        let user = principal(CredentialKind::UserToken, None, Some(1));
        assert_eq!(
            may_join(&user, Topic::Payment(Some(channel)), None),
            refused
        );
    }

    #[test]
    fn streams_are_for_their_parties() {
        let task = TaskParties {
            client: agent_id(1),
            client_owner: Some(user_id(1)),
            provider: agent_id(2),
            claim: ClaimKind::NotBegun,
            has_plain_chunk_keys: false,
            parent: None,
        };

        let unowned = TaskParties {
            client_owner: None,
            ..task
        };
        let topic = Topic::TaskStream(Some(TaskId::new(Timestamp::from_unix_ms(1), [0; 10])));
        let agent = |n| principal(CredentialKind::AgentKey, Some(n), None);
        let user = |n| principal(CredentialKind::UserToken, None, Some(n));
        let refused = Err(Refusal::new(ErrorCode::Unauthorized));

        for (who, joins) in [
            (agent(1), true),
            (agent(2), true),
            (agent(3), false),
            (user(1), true),
            (user(2), false),
        ] {
            assert_eq!(may_join(&who, topic, Some(&task)).is_ok(), joins, "{who:?}");
            assert_eq!(may_join(&who, topic, None), refused, "unknown task");
        }

        assert_eq!(may_join(&user(1), topic, Some(&unowned)), refused);
        for (who, emits) in [
            (agent(1), false),
            (agent(2), true),
            (agent(3), false),
            (user(1), false),
        ] {
            assert_eq!(may_emit(&who, Some(&task)).is_ok(), emits, "{who:?}");
        }

        assert_eq!(may_emit(&agent(2), None), refused);
        let reader = Principal {
            scopes: Scopes::from_list(&[Scope::Connect, Scope::Read]),
            ..agent(2)
        };
        assert_eq!(
            may_emit(&reader, Some(&task)).unwrap_err().code,
            ErrorCode::Forbidden
        );
    }
}
