//! Teams: membership, stored entries and conflicting updates.

use muster_protocol::base::ids::{EntryId, TeamId};
use muster_protocol::base::json::Json;
use muster_protocol::limits::Limits;
use muster_protocol::teams::{
    Team, TeamAction, TeamCommand, TeamEntryKind, TeamLogEntry, VoteRequest, search_terms,
};

use super::{Fixture, add_agent, agent, at, entropy};
use crate::types::PageRequest;
use crate::{Store, StoreError};

const PAGE: PageRequest = PageRequest {
    limit: 2,
    after: None,
};

fn team(n: u8, owner: u8, others: &[u8]) -> Team {
    let others: Vec<_> = others.iter().map(|other| agent(*other, None).id).collect();
    let id = TeamId::new(at(i64::from(n)), entropy(n));
    Team::new(
        id,
        format!("Team {n}\0"),
        agent(owner, None).id,
        &others,
        at(0),
        &Limits::default(),
    )
    .unwrap()
}

fn entry(n: u8, kind: TeamEntryKind) -> TeamLogEntry {
    let body = Json::from_value(&serde_json::json!({ "n": n, "text": "a\0b" }));
    let id = EntryId::new(at(i64::from(n)), entropy(n));
    TeamLogEntry {
        id,
        kind,
        author: agent(1, None).id,
        body,
        inserted_at: at(i64::from(n)),
    }
}

pub async fn teams_are_kept_with_what_they_keep(fixture: Fixture) {
    let store = &*fixture.store;
    for n in 1..=3 {
        add_agent(store, n, None).await;
    }
    let mut crew = team(1, 1, &[2]);
    assert_eq!(store.team(crew.id).await, Err(StoreError::NotFound));
    store.create_team(crew.clone(), 2).await.unwrap();
    store.create_team(team(2, 1, &[]), 2).await.unwrap();
    assert_eq!(
        store.create_team(team(3, 1, &[]), 2).await,
        Err(StoreError::LimitReached)
    );
    store.create_team(team(3, 2, &[1]), 2).await.unwrap();
    assert_eq!(store.team(crew.id).await, Ok(crew.clone()));
    let first = store.teams_of(agent(1, None).id, PAGE).await.unwrap();
    assert_eq!((first.total, first.items.len()), (3, 2));
    let rest = store
        .teams_of(
            agent(1, None).id,
            PageRequest {
                after: first.next,
                ..PAGE
            },
        )
        .await
        .unwrap();
    assert_eq!((rest.items, rest.next), (vec![crew.clone()], None));

    // Replace one member with another.
    crew.members = vec![agent(1, None).id, agent(3, None).id];
    crew.version += 1;
    let kinds = [
        TeamEntryKind::Message,
        TeamEntryKind::Knowledge,
        TeamEntryKind::Message,
        TeamEntryKind::Vote,
    ];
    let entries: Vec<_> = (1..).zip(kinds).map(|(n, kind)| entry(n, kind)).collect();
    store
        .save_team(
            crew.clone(),
            entries.clone(),
            3,
            1_000_000,
            Default::default(),
        )
        .await
        .unwrap();
    assert_eq!(
        store
            .save_team(
                crew.clone(),
                vec![entry(9, TeamEntryKind::Message)],
                3,
                1_000_000,
                Default::default()
            )
            .await,
        Err(StoreError::Conflict)
    );
    assert_eq!(store.team(crew.id).await, Ok(crew.clone()));
    assert_eq!(
        store.teams_of(agent(2, None).id, PAGE).await.unwrap().total,
        1
    );
    assert_eq!(
        store.teams_of(agent(3, None).id, PAGE).await.unwrap().items,
        vec![crew.clone()]
    );

    let fixture = fixture.reopened().await;
    let store = &*fixture.store;
    // Only three entries are kept, so the oldest of the four is evicted. The list is newest first.
    let all = store
        .team_entries(
            crew.id,
            None,
            vec![],
            PageRequest {
                limit: 10,
                after: None,
            },
        )
        .await
        .unwrap();
    assert_eq!(
        (all.total, all.items.iter().collect()),
        (3, entries.iter().skip(1).rev().collect::<Vec<_>>())
    );
    let messages = store
        .team_entries(crew.id, Some(TeamEntryKind::Message), vec![], PAGE)
        .await
        .unwrap();
    assert_eq!(messages.items, [entries[2].clone()]);

    // The byte limit also evicts messages. A resolution and the newest message are always kept.
    let bytes = entries[0].body.as_bytes().len();
    let kept = async |crew: &mut Team, new: Vec<TeamLogEntry>, bytes_max| {
        crew.version += 1;
        store
            .save_team(crew.clone(), new, 3, bytes_max, Default::default())
            .await
            .unwrap();
        let all = store
            .team_entries(
                crew.id,
                None,
                vec![],
                PageRequest {
                    limit: 10,
                    after: None,
                },
            )
            .await
            .unwrap();

        all.items
            .iter()
            .map(|entry| entry.inserted_at.ms_since(at(0)))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        kept(&mut crew, vec![entry(5, TeamEntryKind::Message)], 3 * bytes).await,
        [5, 4, 2]
    );
    assert_eq!(
        kept(&mut crew, vec![], 1).await,
        [5, 4, 2],
        "nothing has come"
    );
    assert_eq!(
        kept(&mut crew, vec![entry(6, TeamEntryKind::Message)], 1).await,
        [6, 4, 2]
    );
    assert_eq!(
        kept(&mut crew, vec![entry(7, TeamEntryKind::Resolution)], 1).await,
        [7, 4, 2]
    );

    crew.version += 1;
    for kind in [TeamEntryKind::Knowledge, TeamEntryKind::Escalation] {
        let new = vec![entry(8, kind)];
        let saved = store.save_team(crew.clone(), new, 3, 1_000_000, Default::default());
        assert_eq!(saved.await, Err(StoreError::LimitReached));
    }
    fixture.close().await;
}

/// A search finds a knowledge entry by its words.
pub async fn knowledge_is_found_by_its_words(store: &Store) {
    add_agent(store, 1, None).await;
    let mut crew = team(1, 1, &[]);
    store.create_team(crew.clone(), 2).await.unwrap();
    let known = |n: u8, topic: &str, content: &str| {
        let body = Json::from_value(&serde_json::json!({ "topic": topic, "content": content }));
        TeamLogEntry {
            body,
            ..entry(n, TeamEntryKind::Knowledge)
        }
    };

    let all = [
        known(1, "Deploy", "migrate first\0"),
        known(2, "deploy", "then restart"),
        known(3, "Food", "migrate"),
    ];
    crew.version += 1;
    store
        .save_team(crew.clone(), all.to_vec(), 3, 1_000_000, Default::default())
        .await
        .unwrap();

    let found = async |topic: Option<&str>, words: Option<&str>| {
        let page = PageRequest {
            limit: 10,
            after: None,
        };
        let found = store
            .team_entries(crew.id, None, search_terms::query_terms(topic, words), page)
            .await
            .unwrap();
        assert_eq!(found.total, found.items.len() as u64);
        found
            .items
            .iter()
            .map(|entry| entry.inserted_at.ms_since(at(0)))
            .collect::<Vec<_>>()
    };

    assert_eq!(found(Some("DEPLOY"), None).await, [2, 1]);
    assert_eq!(found(None, Some("Migrate")).await, [3, 1]);
    assert_eq!(found(Some("deploy"), Some("migrate")).await, [1]);
    assert_eq!(found(None, Some("nothing")).await, [] as [i64; 0]);

    // A message in a full history displaces no knowledge.
    let mut later = crew.clone();
    later.version += 1;
    store
        .save_team(
            later,
            vec![entry(4, TeamEntryKind::Message)],
            3,
            1_000_000,
            Default::default(),
        )
        .await
        .unwrap();
    assert_eq!(found(None, Some("migrate")).await, [3, 1]);
}

pub async fn votes_fall_due(store: &Store) {
    for n in 1..=2 {
        add_agent(store, n, None).await;
    }

    let limits = Limits::default();
    assert_eq!(store.next_deadline().await, Ok(None));
    let mut due = Vec::new();
    for (n, period_s) in [(1, 30), (2, 10), (3, 90)] {
        let crew = team(n, 1, &[]);
        store.create_team(crew.clone(), 10).await.unwrap();
        let options = vec!["a".into(), "b".into()];
        let request = VoteRequest {
            question: "Which?".into(),
            options,
            period_s: Some(period_s),
            ..VoteRequest::default()
        };

        let vote = muster_protocol::base::ids::VoteId::new(at(0), entropy(n));
        let entry = EntryId::new(at(0), entropy(n));
        let command = TeamCommand::MemberAction {
            by: crew.owner,
            entry,
            action: TeamAction::OpenVote(vote, request),
        };
        let (change, _) = crew.decide(&command, at(0), &limits);
        store
            .save_team(
                change.unwrap().team,
                vec![],
                10,
                1_000_000,
                Default::default(),
            )
            .await
            .unwrap();
        due.push(crew.id);
    }

    assert_eq!(store.next_deadline().await, Ok(Some(at(10_000))));
    assert_eq!(store.teams_due(at(9_999), 10).await, Ok(vec![]));
    assert_eq!(
        store.teams_due(at(30_000), 10).await,
        Ok(vec![due[1], due[0]])
    );

    assert_eq!(store.teams_due(at(30_000), 1).await, Ok(vec![due[1]]));
    let (change, _) = store.team(due[1]).await.unwrap().decide(
        &TeamCommand::CloseExpiredVotes,
        at(30_000),
        &limits,
    );
    let change = change.unwrap();
    store
        .save_team(
            change.team,
            change.entries,
            10,
            1_000_000,
            Default::default(),
        )
        .await
        .unwrap();
    assert_eq!(store.teams_due(at(30_000), 10).await, Ok(vec![due[0]]));
}
