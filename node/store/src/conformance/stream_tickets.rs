//! Tickets of event streams.

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::{AgentId, TaskId, UserId};

use super::{add_agent, at, cancel_task, entropy, hash, task};
use crate::types::StreamTicket;
use crate::{Store, StoreError, StoreResult};

fn ticket(n: u8, owner: u8, expires_ms: i64) -> StreamTicket {
    StreamTicket {
        end_user: None,
        hash: hash(n),
        task: TaskId::new(at(0), entropy(n)),
        issuer_hash: hash(200 + owner),
        owner: CredentialOwner::Agent(AgentId::new(at(0), entropy(owner))),
        agent: None,
        is_used: false,
        expires_at: at(expires_ms),
    }
}

async fn add(store: &Store, ticket: &StreamTicket, now_ms: i64) {
    store
        .create_stream_ticket(ticket.clone(), 3, at(now_ms))
        .await
        .unwrap();
}

/// Uses a ticket for its task, and extends the ticket's lifetime to 100 ms from now.
async fn using(store: &Store, ticket: &StreamTicket, now_ms: i64) -> StoreResult<StreamTicket> {
    store
        .use_stream_ticket(ticket.hash, ticket.task, at(now_ms), at(now_ms + 100))
        .await
}

pub async fn a_ticket_is_first_used_in_time_and_then_lives_longer(store: &Store) {
    let first = StreamTicket {
        owner: CredentialOwner::User(UserId::new(at(0), entropy(1))),
        agent: Some(AgentId::new(at(0), entropy(2))),
        ..ticket(1, 1, 10)
    };
    let late = ticket(2, 1, 10);
    add(store, &first, 0).await;
    add(store, &late, 0).await;

    let elsewhere = store
        .use_stream_ticket(first.hash, late.task, at(1), at(9))
        .await;
    assert_eq!(elsewhere, Err(StoreError::NotFound), "it is for one task");
    assert_eq!(using(store, &first, 9).await, Ok(first.clone()));
    assert_eq!(using(store, &late, 10).await, Err(StoreError::NotFound));

    let used = StreamTicket {
        is_used: true,
        expires_at: at(109),
        ..first.clone()
    };
    assert_eq!(using(store, &first, 50).await, Ok(used));
    assert_eq!(using(store, &first, 150).await, Err(StoreError::NotFound));
    assert_eq!(
        using(store, &ticket(3, 1, 10), 0).await,
        Err(StoreError::NotFound)
    );
}

pub async fn of_too_many_tickets_the_used_ones_go_that_were_idle_longest(store: &Store) {
    let [used, idle, waiting, other] = [
        ticket(1, 1, 90),
        ticket(2, 1, 90),
        ticket(3, 1, 10),
        ticket(4, 2, 10),
    ];

    for one in [&used, &idle, &other, &waiting] {
        add(store, one, 0).await;
    }

    assert!(using(store, &idle, 1).await.is_ok());
    assert!(using(store, &used, 2).await.is_ok());
    let [newer, newest, last] = [ticket(5, 1, 11), ticket(6, 1, 12), ticket(7, 1, 13)];
    add(store, &newer, 3).await;
    assert_eq!(using(store, &idle, 3).await, Err(StoreError::NotFound));
    assert!(
        using(store, &used, 3).await.is_ok(),
        "it lives, and longer than those that wait"
    );

    add(store, &newest, 3).await;
    assert_eq!(
        using(store, &used, 3).await,
        Err(StoreError::NotFound),
        "rather than one that waits"
    );

    add(store, &last, 3).await;
    assert_eq!(
        using(store, &waiting, 3).await,
        Err(StoreError::NotFound),
        "when all wait, the oldest"
    );

    for one in [&newer, &newest, &last, &other] {
        assert!(using(store, one, 4).await.is_ok());
    }
}

pub async fn tickets_end_a_while_after_their_task(store: &Store) {
    const HOUR_MS: i64 = 3_600_000;
    let order = task(
        1,
        &add_agent(store, 1, None).await,
        &add_agent(store, 2, None).await,
    );
    store.create_task(order.clone(), None).await.unwrap();

    let of_task = |n| StreamTicket {
        task: order.id,
        ..ticket(n, 1, 10_000)
    };
    let reader = of_task(1);
    let gone = of_task(2);
    let late = of_task(3);
    let using = async |ticket: &StreamTicket, now_ms| {
        store
            .use_stream_ticket(
                ticket.hash,
                order.id,
                at(now_ms),
                at(now_ms + 720 * HOUR_MS),
            )
            .await
    };

    for one in [&reader, &gone] {
        add(store, one, 0).await;
        assert_eq!(using(one, 1).await.as_ref(), Ok(one));
    }

    assert_eq!(
        using(&gone, 2).await.unwrap().expires_at,
        at(1 + 720 * HOUR_MS),
        "while the task goes on"
    );

    cancel_task(store, order.id, 500).await;
    // A returning reader gets the task's end, and may have to reconnect once more for it.
    assert_eq!(
        using(&reader, 400 + HOUR_MS).await.unwrap().expires_at,
        at(500 + HOUR_MS)
    );

    assert_eq!(using(&gone, 500 + HOUR_MS).await, Err(StoreError::NotFound));
    assert!(using(&reader, 300 + 2 * HOUR_MS).await.is_ok());
    assert_eq!(
        using(&reader, 300 + 3 * HOUR_MS).await,
        Err(StoreError::NotFound)
    );

    // An ended task can still be read from its beginning, with a ticket made after its end.
    add(store, &late, 1_000).await;
    assert!(using(&late, 2_000).await.is_ok());
    assert_eq!(
        using(&late, 2_000 + HOUR_MS).await,
        Err(StoreError::NotFound)
    );
}
