//! Tests of team permissions and votes.

use serde_json::{Value, json};

use super::*;

fn agent(n: u8) -> AgentId {
    AgentId::new(at(0), [n; 10])
}

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(1_000_000 + ms)
}

fn vote_id(n: u8) -> VoteId {
    VoteId::new(at(0), [n; 10])
}

struct World {
    team: Team,
    limits: Limits,
    entries: Vec<TeamLogEntry>,
    told: Vec<(TeamEvent, Value)>,
    count: u8,
}

impl World {
    /// Agent 1 has made a team with 2 and 3.
    fn new() -> Self {
        let limits = Limits {
            team_members_max: 4,
            team_open_votes_max: 2,
            ..Limits::default()
        };
        let id = TeamId::new(at(0), [9; 10]);
        let team = Team::new(
            id,
            "Crew".into(),
            agent(1),
            &[agent(2), agent(3), agent(2), agent(1)],
            at(0),
            &limits,
        );

        Self {
            team: team.unwrap(),
            limits,
            entries: Vec::new(),
            told: Vec::new(),
            count: 0,
        }
    }

    fn ask(&mut self, command: &TeamCommand, now: Timestamp) -> Result<Value, ErrorCode> {
        let (change, answer) = self.team.decide(command, now, &self.limits);
        if let Some(change) = change {
            assert_eq!(change.team.version, self.team.version + 1);
            self.team = change.team;
            self.entries.extend(change.entries);
            self.told.extend(
                change
                    .events
                    .into_iter()
                    .map(|(told, body)| (told, body.parse().unwrap())),
            );
        }

        answer
            .map(|answer| answer.parse().unwrap())
            .map_err(|refusal| refusal.code)
    }

    fn act(&mut self, by: u8, action: TeamAction, now: Timestamp) -> Result<Value, ErrorCode> {
        self.count += 1;
        let entry = EntryId::new(at(0), [self.count; 10]);
        self.ask(
            &TeamCommand::MemberAction {
                by: agent(by),
                entry,
                action,
            },
            now,
        )
    }

    fn open_vote(&mut self, by: u8, n: u8, period_s: Option<u32>) -> Result<Value, ErrorCode> {
        let options = vec!["yes".into(), "no".into(), "later".into()];
        let request = VoteRequest {
            question: "Ship it?".into(),
            options,
            period_s,
            ..VoteRequest::default()
        };
        self.act(by, TeamAction::OpenVote(vote_id(n), request), at(0))
    }

    fn cast(&mut self, by: u8, n: u8, choice: &str, ms: i64) -> Result<Value, ErrorCode> {
        self.act(
            by,
            TeamAction::CastBallot(vote_id(n), VoteChoice::Text(choice.into())),
            at(ms),
        )
    }
}

#[test]
fn what_is_kept_sorts_in_the_order_in_which_it_came() {
    let mut world = World::new();
    world.open_vote(1, 1, Some(60)).unwrap();

    // The ids that are wanted get smaller: the members' nodes do not have one clock.
    for (nth, wanted) in [200, 100, 50].into_iter().enumerate() {
        world.count = wanted;
        world
            .act(2, TeamAction::SendMessage(Json::from_value(&nth)), at(0))
            .unwrap();
    }

    world
        .ask(&TeamCommand::CloseExpiredVotes, at(60_000))
        .unwrap();
    assert_eq!(world.entries.len(), 4);
    assert!(
        world.entries.is_sorted_by(|a, b| a.id < b.id),
        "{:?}",
        world.entries
    );
}

#[test]
fn the_owner_says_who_belongs_to_it() {
    let mut world = World::new();
    assert_eq!(world.team.members, [agent(1), agent(2), agent(3)]);
    let add = |by, n| TeamCommand::AddMember {
        by: agent(by),
        agent: agent(n),
    };

    let remove = |by, n| TeamCommand::RemoveMember {
        by: agent(by),
        agent: agent(n),
    };
    assert_eq!(world.ask(&add(2, 4), at(1)), Err(ErrorCode::Forbidden));
    assert!(world.ask(&add(1, 4), at(1)).is_ok());
    assert!(world.ask(&add(1, 4), at(1)).is_ok(), "twice is once");
    assert_eq!(world.ask(&add(1, 5), at(1)), Err(ErrorCode::LimitReached));
    assert_eq!(world.ask(&remove(2, 3), at(1)), Err(ErrorCode::Forbidden));
    assert_eq!(
        world.ask(&remove(1, 1), at(1)),
        Err(ErrorCode::InvalidPayload)
    );

    assert!(world.ask(&remove(3, 3), at(1)).is_ok(), "anybody may leave");
    assert_eq!(world.ask(&remove(1, 3), at(1)), Err(ErrorCode::NotFound));
    assert_eq!(world.team.members, [agent(1), agent(2), agent(4)]);
    assert_eq!(world.told.len(), 2);
    let limits = Limits {
        team_members_max: 1,
        ..Limits::default()
    };

    let id = TeamId::new(at(0), [9; 10]);
    assert!(Team::new(id, "Crew".into(), agent(1), &[agent(2)], at(0), &limits).is_err());
    assert!(Team::new(id, " ".into(), agent(1), &[], at(0), &limits).is_err());
}

#[test]
fn members_say_things_and_nobody_else_does() {
    let mut world = World::new();
    let said = TeamAction::SendMessage(Json::from_value(&json!({ "text": "hello" })));
    assert_eq!(
        world.act(4, said.clone(), at(5)),
        Err(ErrorCode::Unauthorized)
    );

    let answer = world.act(2, said, at(5)).unwrap();
    assert_eq!(world.told[0].0, TeamEvent::Message);
    assert_eq!(world.told[0].1["content"]["text"], "hello");
    assert_eq!(world.told[0].1["from_agent_id"], agent(2).to_string());
    assert_eq!(world.told[0].1["id"], answer["id"]);
    let known = KnowledgeRequest {
        topic: "api".into(),
        content: Json::from_value(&json!("v2")),
    };
    world
        .act(3, TeamAction::AddKnowledge(known), at(6))
        .unwrap();

    let escalation = EscalationRequest {
        reason: "stuck".into(),
        severity: Severity::Critical,
        details: None,
        key: None,
    };
    world
        .act(2, TeamAction::Escalate(escalation), at(7))
        .unwrap();
    assert_eq!(world.told[2].1["severity"], "critical");

    let kinds: Vec<_> = world
        .entries
        .iter()
        .map(|entry| (entry.kind, entry.author))
        .collect();
    assert_eq!(
        kinds,
        [
            (TeamEntryKind::Message, agent(2)),
            (TeamEntryKind::Knowledge, agent(3)),
            (TeamEntryKind::Escalation, agent(2))
        ]
    );

    let large = Json::from_value(&"x".repeat(world.limits.team_entry_bytes_max));
    assert_eq!(
        world.act(2, TeamAction::SendMessage(large), at(8)),
        Err(ErrorCode::InvalidPayload)
    );
}

#[test]
fn a_vote_counts_one_ballot_of_each_and_ends_in_time() {
    let mut world = World::new();
    let opened = world.open_vote(1, 1, Some(60)).unwrap();
    assert_eq!(opened["closes_at"], json!(at(60_000)));
    world.cast(1, 1, "no", 1).unwrap();
    world.cast(1, 1, "yes", 2).unwrap();
    world.cast(2, 1, "yes", 3).unwrap();
    world
        .act(
            3,
            TeamAction::CastBallot(vote_id(1), VoteChoice::Index(1)),
            at(4),
        )
        .unwrap();
    assert_eq!(world.cast(4, 1, "yes", 5), Err(ErrorCode::Unauthorized));
    assert_eq!(world.cast(3, 1, "maybe", 5), Err(ErrorCode::InvalidPayload));
    assert_eq!(
        world.act(
            3,
            TeamAction::CastBallot(vote_id(1), VoteChoice::Index(3)),
            at(5)
        ),
        Err(ErrorCode::InvalidPayload)
    );

    assert_eq!(world.cast(3, 2, "yes", 5), Err(ErrorCode::NotFound));
    let casts: Vec<_> = world
        .told
        .iter()
        .filter(|(told, _)| *told == TeamEvent::VoteCast)
        .collect();
    assert_eq!(
        casts.len(),
        3,
        "who changes their mind is not told of twice"
    );

    assert!(
        casts.iter().all(|(_, body)| body.get("option").is_none()),
        "what was chosen is nobody's business yet"
    );

    // The ballot of a member who has left still counts.
    world
        .ask(
            &TeamCommand::RemoveMember {
                by: agent(1),
                agent: agent(3),
            },
            at(6),
        )
        .unwrap();

    assert_eq!(
        world
            .ask(&TeamCommand::CloseExpiredVotes, at(59_999))
            .unwrap(),
        json!({})
    );
    assert_eq!(world.team.votes.len(), 1);
    assert_eq!(world.team.due_at(), Some(at(60_000)));

    // Too late, before the sweep has come: it is closed by that.
    assert_eq!(world.cast(2, 1, "no", 60_000), Err(ErrorCode::NotFound));
    let (told, result) = world.told.last().unwrap();
    assert_eq!(*told, TeamEvent::VoteClosed);
    assert_eq!(result["winner"], "yes");
    assert_eq!(
        result["tally"],
        json!([{ "option": "yes", "votes": 2 }, { "option": "no", "votes": 1 }, { "option": "later", "votes": 0 }])
    );

    assert_eq!(world.entries.last().unwrap().kind, TeamEntryKind::Vote);
    assert!(world.team.votes.is_empty() && world.team.due_at().is_none());
    let version = world.team.version;
    world
        .ask(&TeamCommand::CloseExpiredVotes, at(70_000))
        .unwrap();
    assert_eq!(world.team.version, version, "nothing is closed twice");
}

#[test]
fn a_tie_and_an_empty_vote_have_no_winner() {
    let mut world = World::new();
    world.open_vote(1, 1, None).unwrap();
    world.open_vote(1, 2, None).unwrap();
    assert_eq!(world.open_vote(1, 3, None), Err(ErrorCode::LimitReached));
    world.cast(1, 1, "yes", 1).unwrap();
    world.cast(2, 1, "no", 1).unwrap();
    world
        .ask(&TeamCommand::CloseExpiredVotes, at(86_400_000))
        .unwrap();

    let closed: Vec<_> = world
        .told
        .iter()
        .filter(|(told, _)| *told == TeamEvent::VoteClosed)
        .collect();
    assert_eq!(closed.len(), 2);
    assert!(closed.iter().all(|(_, body)| body["winner"].is_null()));
}

#[test]
fn a_vote_that_makes_no_sense_is_refused() {
    let mut world = World::new();
    for (options, period_s) in [
        (vec!["yes"], None),
        (vec!["yes", "yes"], None),
        (vec!["yes", " "], None),
        (vec!["a"; OPTIONS_MAX + 1], None),
        (vec!["yes", "no"], Some(0)),
        (vec!["yes", "no"], Some(VOTE_PERIOD_S_MAX + 1)),
    ] {
        let options = options.into_iter().map(String::from).collect();
        let request = VoteRequest {
            question: "Ship it?".into(),
            options,
            period_s,
            ..VoteRequest::default()
        };
        let refused = world.act(1, TeamAction::OpenVote(vote_id(1), request), at(0));
        assert_eq!(refused, Err(ErrorCode::InvalidPayload));
    }

    assert!(world.team.votes.is_empty() && world.told.is_empty());
}

#[test]
fn a_members_key_opens_one_vote_until_a_day_after_its_end() {
    let mut world = World::new();
    let mut open = |by, n, question: &str, ms| {
        let options = vec!["yes".into(), "no".into()];
        let request = VoteRequest {
            question: question.into(),
            options,
            period_s: Some(1),
            key: Some("step".into()),
            ..VoteRequest::default()
        };
        world.act(by, TeamAction::OpenVote(vote_id(n), request), at(ms))
    };

    let first = open(1, 1, "Ship it?", 0).unwrap();
    assert_eq!(open(1, 2, "Ship it?", 1), Ok(first.clone()));
    assert_eq!(
        open(1, 3, "Drop it?", 1),
        Err(ErrorCode::IdempotencyMismatch)
    );

    assert_eq!(
        open(2, 4, "Ship it?", 1).unwrap()["vote_id"],
        json!(vote_id(4))
    );
    assert_eq!(open(1, 5, "Ship it?", 86_400_999), Ok(first));
    assert_eq!(
        open(1, 6, "Ship it?", 86_401_000).unwrap()["vote_id"],
        json!(vote_id(6))
    );

    assert_eq!(
        world
            .told
            .iter()
            .filter(|(event, _)| *event == TeamEvent::VoteOpened)
            .count(),
        3
    );
}

#[test]
fn an_awaited_vote_closes_once_every_member_has_voted_or_is_excused() {
    let open = |world: &mut World, n| {
        let request = VoteRequest {
            question: "Ship it?".into(),
            options: vec!["yes".into(), "no".into()],
            waiting_task_id: Some(TaskId::new(at(0), [n; 10])),
            opener_abstains: true,
            ..VoteRequest::default()
        };
        world
            .act(1, TeamAction::OpenVote(vote_id(n), request), at(0))
            .unwrap();
    };
    let excuse = |world: &mut World, n, member| {
        let command = TeamCommand::ExcuseVoters {
            vote: vote_id(n),
            members: vec![agent(member)],
        };
        world.ask(&command, at(1)).unwrap();
    };

    let mut world = World::new();
    open(&mut world, 1);
    excuse(&mut world, 1, 3);
    assert_eq!(world.team.votes.len(), 1);
    world.cast(2, 1, "no", 2).unwrap();
    assert!(world.team.votes.is_empty());
    assert_eq!(world.told.last().unwrap().1["winner"], "no");

    // An abstention withdraws the member's ballot.
    open(&mut world, 3);
    world.cast(2, 3, "no", 2).unwrap();
    for member in [2, 3] {
        assert_eq!(world.team.votes.len(), 1);
        let abstention = TeamAction::CastBallot(vote_id(3), VoteChoice::Abstention);
        world.act(member, abstention, at(2)).unwrap();
    }
    assert!(world.team.votes.is_empty());
    assert_eq!(world.told.last().unwrap().1["winner"], Value::Null);

    // Nobody is left who could vote.
    open(&mut world, 2);
    excuse(&mut world, 2, 2);
    excuse(&mut world, 2, 3);
    assert!(world.team.votes.is_empty());
    assert_eq!(world.told.last().unwrap().1["winner"], Value::Null);
}

#[test]
fn a_result_is_incomplete_if_the_missing_ballots_could_change_it_and_no_quorum_is_met() {
    // The team has three members.
    let is_incomplete = |ballots: &[(u8, &str)], quorum: Option<u16>| {
        let mut world = World::new();
        let request = VoteRequest {
            quorum,
            question: "Ship it?".into(),
            options: vec!["yes".into(), "no".into()],
            period_s: Some(1),
            waiting_task_id: Some(TaskId::new(at(0), [1; 10])),
            ..VoteRequest::default()
        };
        world
            .act(1, TeamAction::OpenVote(vote_id(1), request), at(0))
            .unwrap();
        for (member, option) in ballots {
            world.cast(*member, 1, option, 2).unwrap();
        }

        let (change, _) =
            world
                .team
                .decide(&TeamCommand::CloseExpiredVotes, at(1_000), &world.limits);
        let (_, result) = &change.unwrap().awaited_results[0];
        let result: Value = result.parse().unwrap();
        result["incomplete"].is_string() && result["winner"].is_null()
    };

    assert!(is_incomplete(&[], None));
    assert!(is_incomplete(&[(1, "yes")], None));
    assert!(is_incomplete(&[(1, "yes"), (2, "no")], None));
    assert!(!is_incomplete(&[(1, "yes"), (2, "yes")], None));
    assert!(is_incomplete(&[(1, "yes")], Some(2)));
    assert!(!is_incomplete(&[(1, "yes")], Some(1)));
}
