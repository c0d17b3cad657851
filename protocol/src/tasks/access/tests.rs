//! Tests the access policy with a buyer, a seller, and a second agent of each one's owner.

use serde_json::json;

use super::*;
use crate::tasks::fixture::TaskBuilder;

const fn side(agent: u8, owner: u8) -> Side {
    Side {
        agent: AgentId::from_bytes([agent; 16]),
        owner: Some(UserId::from_bytes([owner; 16])),
    }
}

const BUYER: Side = side(1, 10);
const BUYERS_COLLEAGUE: Side = side(2, 10);
const SELLER: Side = side(3, 20);
const SELLERS_COLLEAGUE: Side = side(4, 20);

fn task(client: Side, provider: Side) -> Task {
    TaskBuilder::new(TaskId::from_bytes([9; 16]), client.agent)
        .owned_by(client.owner)
        .for_provider(provider.agent)
}

fn reader(side: Side) -> TaskReader {
    TaskReader::Account(side.viewer())
}

#[test]
fn the_client_of_the_root_has_a_role_only_in_its_own_owners_children() {
    let buyer = Actor {
        agent: Some(BUYER.agent),
        user: None,
    };
    let facts = RoleFacts {
        root_client: Some(BUYER),
        ..RoleFacts::default()
    };

    let own_child = task(BUYERS_COLLEAGUE, SELLER);
    assert_eq!(roles(buyer, &own_child, &facts), [TaskRole::RootClient]);
    let sellers_child = task(SELLER, SELLERS_COLLEAGUE);
    assert_eq!(roles(buyer, &sellers_child, &facts), []);
}

#[test]
fn an_agent_takes_over_only_the_children_of_its_own_owner() {
    let child = task(SELLER, SELLER);
    for (successor, is_client) in [(SELLERS_COLLEAGUE, true), (BUYERS_COLLEAGUE, false)] {
        let actor = Actor {
            agent: Some(successor.agent),
            user: None,
        };
        for is_inherited_child in [false, true] {
            let facts = RoleFacts {
                caller_owner: successor.owner,
                parent_provider: (!is_inherited_child).then_some(successor.agent),
                is_inherited_child,
                ..RoleFacts::default()
            };
            let found = roles(actor, &child, &facts);
            assert_eq!(found.contains(&TaskRole::Client), is_client);
        }
    }
}

#[test]
fn only_the_workers_side_sees_its_work_and_only_the_author_its_log() {
    let purchase = task(BUYER, SELLER);
    let expectations = [
        (reader(BUYER), false, false),
        (TaskReader::administrator(BUYER.owner), false, false),
        (reader(SELLERS_COLLEAGUE), true, false),
        (reader(SELLER), true, true),
        (TaskReader::administrator(SELLER.owner), true, true),
        (TaskReader::Operator, true, true),
    ];

    for (reader, sees_work, reads_log) in expectations {
        let may_see = may_see_work(reader, &purchase, Some(SELLER));
        assert_eq!(may_see, sees_work, "{reader:?}");
        assert_eq!(may_read_log(reader, SELLER), reads_log, "{reader:?}");
    }
}

#[test]
fn two_agents_without_an_owner_are_two_sides() {
    let [buyer, seller] = [BUYER, SELLER].map(|side| Side {
        owner: None,
        ..side
    });

    assert!(is_seller(seller, &task(buyer, seller)));
    assert!(!is_seller(seller, &task(seller, seller)));
    assert!(!is_seller(BUYERS_COLLEAGUE, &task(BUYER, BUYERS_COLLEAGUE)));
}

#[test]
fn a_buyer_follows_a_sellers_child_only_if_a_task_part_names_it() {
    let child = task(SELLER, SELLERS_COLLEAGUE);
    let may_follow = |side: Side| may_follow_unannounced(&side.viewer(), &child.parties());
    assert!(!may_follow(BUYER));
    assert!(may_follow(SELLERS_COLLEAGUE));

    let is_announced_by = |kind: &str, id: TaskId| {
        let part = format!(r#"{{"part":{{"type":"{kind}","task_id":{}}}}}"#, json!(id));
        announces(&Json::from_trusted_bytes(part.into()), child.id)
    };
    assert!(is_announced_by("task", child.id));
    assert!(!is_announced_by("data", child.id));
    assert!(!is_announced_by("task", TaskId::from_bytes([8; 16])));
}
