//! Tasks whose providers are gone.

use muster_protocol::base::ids::TaskId;

use super::transitions::reassign_task;
use super::{add_agent, at, cancel_task, task};
use crate::Store;
use crate::types::UnattendedTask;

pub async fn a_stall_is_noted_once_and_ends_with_its_task(store: &Store) {
    let client = add_agent(store, 1, None).await;
    let gone = add_agent(store, 2, None).await;
    let here = add_agent(store, 3, None).await;
    for (n, provider) in [(1, &gone), (2, &gone), (3, &here), (4, &gone)] {
        store
            .create_task(task(n, &client, provider), None)
            .await
            .unwrap();
    }
    store.set_last_seen(gone.id, at(1_000)).await.unwrap();
    store.set_last_seen(here.id, at(9_000)).await.unwrap();
    let alone = |before, after| async move {
        let found = store
            .possibly_stalled_tasks(at(before), after, 2)
            .await
            .unwrap();
        found
            .iter()
            .map(|one| (one.task, one.last_seen_at))
            .collect::<Vec<_>>()
    };
    let ids: Vec<TaskId> = (1..=4).map(|n| task(n, &client, &gone).id).collect();
    assert_eq!(
        alone(1_000, None).await,
        [],
        "not before they were gone for so long"
    );
    assert_eq!(
        alone(5_000, None).await,
        [(ids[0], at(1_000)), (ids[1], at(1_000))]
    );
    assert_eq!(
        alone(5_000, Some(ids[1])).await,
        [(ids[3], at(1_000))],
        "and the others behind them"
    );

    let stall = |n: usize| UnattendedTask {
        task: ids[n],
        provider: gone.id,
        last_seen_at: at(1_000),
        chunks: 7,
    };
    assert_eq!(
        store
            .mark_stalled(stall(0), at(5_000))
            .await
            .unwrap()
            .map(|task| task.id),
        Some(ids[0])
    );
    assert_eq!(
        store.mark_stalled(stall(0), at(6_000)).await,
        Ok(None),
        "once for each absence"
    );
    assert_eq!(store.stalled_since(ids[0]).await, Ok(Some(at(1_000))));
    assert_eq!(store.stalled_since(ids[1]).await, Ok(None));
    assert_eq!(
        alone(5_000, None).await,
        [(ids[1], at(1_000)), (ids[3], at(1_000))]
    );
    assert_eq!(store.stalls(None, 10).await, Ok(vec![stall(0)]));
    assert_eq!(
        store
            .end_stall(ids[0], at(7_000))
            .await
            .unwrap()
            .map(|task| task.id),
        Some(ids[0])
    );
    assert_eq!(store.end_stall(ids[0], at(7_000)).await, Ok(None));

    // Mark two tasks as stalled. One is then reassigned, and the other ends.
    for n in [0, 1] {
        assert!(
            store
                .mark_stalled(stall(n), at(8_000))
                .await
                .unwrap()
                .is_some(),
            "a further absence"
        );
    }
    reassign_task(store, &task(1, &client, &gone), here.id, 8_001)
        .await
        .unwrap();
    cancel_task(store, ids[1], 8_002).await;
    let noted = store.stalls(None, 10).await.unwrap();
    assert_eq!(
        noted.iter().map(|one| one.chunks).collect::<Vec<_>>(),
        [u64::MAX; 2]
    );
    assert_eq!(
        store.mark_stalled(stall(0), at(9_000)).await,
        Ok(None),
        "it is another's"
    );
    assert_eq!(
        store.end_stall(ids[1], at(9_000)).await,
        Ok(None),
        "nobody waits for it any more"
    );
    assert!(store.end_stall(ids[0], at(9_000)).await.unwrap().is_some());
    assert_eq!(store.stalls(None, 10).await, Ok(vec![]));
}
