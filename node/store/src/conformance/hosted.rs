//! Classes of hosted agents, and the states of their instances.

use muster_protocol::base::json::Json;
use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::storage::{DatabasePages, InstanceChange};
use muster_protocol::hosted::timer::{HostedTimer, TimerRequest};

use super::at;
use crate::types::NewTimer;
use crate::{Store, StoreError};

pub async fn classes_belong_to_whoever_names_them_first(store: &Store) {
    let [ada, bob] = [[1; 16], [2; 16]];
    let claim = async |name: &str, access, owners| {
        store
            .claim_class(name.into(), access, owners, 1)
            .await
            .map(|class| (class.owner, class.access))
    };
    assert_eq!(
        claim("chat", Access::Credential, vec![ada]).await,
        Ok((ada, Access::Credential))
    );

    assert_eq!(
        claim("chat", Access::Anyone, vec![bob]).await,
        Ok((ada, Access::Credential))
    );
    assert_eq!(
        claim("chat", Access::Anyone, vec![bob, ada]).await,
        Ok((ada, Access::Anyone))
    );

    assert_eq!(
        claim("second", Access::Anyone, vec![ada]).await,
        Err(StoreError::LimitReached)
    );
    assert_eq!(store.agent_class("second".into()).await, Ok(None));
    assert_eq!(
        store
            .assign_class("chat".into(), bob, Access::Anyone)
            .await
            .unwrap()
            .owner,
        bob
    );
}

/// A claimed instance, and its epoch.
async fn instance(store: &Store, name: &str) -> (InstanceKey, u64) {
    let key = InstanceKey {
        class: "counter".into(),
        name: name.into(),
    };
    store
        .assign_class(key.class.clone(), [1; 16], Access::Anyone)
        .await
        .unwrap();

    (
        key.clone(),
        store.claim_instance(key, at(5), 9).await.unwrap().epoch,
    )
}

pub async fn states_are_written_by_the_newest_owner_alone(store: &Store) {
    let (key, one) = instance(store, "Räume / 1").await;
    let save = async |epoch, state, pages| {
        store
            .save_instance(key.clone(), epoch, InstanceChange { state, pages })
            .await
    };

    let pages = |size, put: &[(u32, u8)]| DatabasePages {
        size,
        put: put
            .iter()
            .map(|(number, byte)| (*number, vec![*byte; 4_096]))
            .collect(),
    };

    let state = Some(Json::from_value(&"\u{0}"));
    save(
        one,
        state.clone(),
        Some(pages(3, &[(0, 0), (1, 1), (2, 2)])),
    )
    .await
    .unwrap();

    save(one, None, Some(pages(2, &[(1, 255)]))).await.unwrap();
    store
        .delete_instance_if_empty(key.clone(), one)
        .await
        .unwrap();

    // The epoch rises even if the clock has not advanced.
    let two = store.claim_instance(key.clone(), at(0), 1).await.unwrap();
    assert!(two.epoch > one && two.state == state && two.pages == pages(2, &[(0, 0), (1, 255)]));
    assert_eq!(
        save(one, Some(Json::null()), None).await,
        Err(StoreError::Fenced)
    );

    assert_eq!(
        store.delete_instance(key.clone(), one).await,
        Err(StoreError::Fenced)
    );
    assert_eq!(
        store.set_timer(key.clone(), one, timer("a", 1.0, 1)).await,
        Err(StoreError::Fenced)
    );

    assert_eq!(
        store.instance_state(key.clone()).await,
        Ok(Some((two.epoch, state)))
    );
    let other = InstanceKey {
        name: "other".into(),
        ..key.clone()
    };
    assert_eq!(
        store.claim_instance(other.clone(), at(6), 1).await,
        Err(StoreError::LimitReached)
    );

    store.delete_instance(key.clone(), two.epoch).await.unwrap();
    let three = store.claim_instance(key.clone(), at(9), 1).await.unwrap();
    assert!(three.epoch > two.epoch && three.state.is_none() && three.pages.size == 0);
    store
        .delete_instance_if_empty(key.clone(), three.epoch)
        .await
        .unwrap();
    assert_eq!(
        [
            store.has_instance(key.clone()).await,
            store.has_instance(other).await
        ],
        [Ok(false), Ok(false)]
    );

    assert_eq!(
        store
            .agent_class(key.class)
            .await
            .unwrap()
            .unwrap()
            .instances,
        0
    );
}

fn timer(id: &str, after_ms: f64, number: u64) -> NewTimer {
    let wish = TimerRequest {
        call: "tick".into(),
        after_s: Some(after_ms / 1_000.0),
        id: Some(id.into()),
        ..TimerRequest::default()
    };

    NewTimer {
        timer: HostedTimer::new(wish, at(0), "".into()).unwrap(),
        number,
        is_idempotent: false,
        needs_same_id: false,
        finishing_timer_id: None,
        timers_max: 2,
    }
}

pub async fn timers_run_in_their_order_one_at_a_time(store: &Store) {
    let (key, epoch) = instance(store, "one").await;
    let (other, _same) = instance(store, "two").await;
    for (key, set) in [
        (&key, timer("b", 1.0, 2)),
        (&key, timer("a", 1.0, 1)),
        (&other, timer("a", 2.0, 3)),
    ] {
        assert_eq!(
            store.set_timer(key.clone(), epoch, set.clone()).await,
            Ok(set.timer)
        );
    }

    let ids = |timers: Vec<HostedTimer>| {
        timers
            .iter()
            .map(|timer| timer.id.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        ids(store.timers(key.clone(), None, 0, 9).await.unwrap()),
        ["a", "b"]
    );

    assert_eq!(
        ids(store
            .timers(key.clone(), Some("b".into()), 0, 9)
            .await
            .unwrap()),
        ["b"]
    );

    assert_eq!(
        ids(store.timers(key.clone(), None, 1, 1).await.unwrap()),
        ["b"]
    );
    assert_eq!(
        store
            .set_timer(key.clone(), epoch, timer("c", 1.0, 4))
            .await,
        Err(StoreError::LimitReached)
    );

    let classes = || vec!["counter".into(), "x".into()];
    let due = async |now| {
        store
            .lease_timers(classes(), at(now), at(now + 5), 10)
            .await
            .unwrap()
    };

    assert!(
        store
            .lease_timers(vec!["x".into()], at(9), at(9), 10)
            .await
            .unwrap()
            .is_empty()
    );

    let taken = due(1).await;
    assert_eq!(
        taken
            .iter()
            .map(|taken| (&taken.key, taken.timer.id.as_str()))
            .collect::<Vec<_>>(),
        [(&key, "a")]
    );

    let others = due(2).await;
    assert_eq!(
        others.len(),
        1,
        "what runs holds back its own instance alone"
    );

    store
        .extend_timer_leases([taken.clone(), others].concat(), at(20))
        .await
        .unwrap();
    assert!(due(10).await.is_empty());

    // The node that leased the timers is gone.
    assert_eq!(due(20).await.len(), 2);
    store.end_timer(taken[0].clone(), None).await.unwrap();
    let next = due(21).await;
    assert_eq!(next[0].timer.id, "b");
    let again = HostedTimer {
        at: at(30).unix_ms(),
        ..next[0].timer.clone()
    };
    store.end_timer(next[0].clone(), Some(again)).await.unwrap();
    assert!(due(22).await.is_empty());
    assert_eq!(due(30).await.len(), 2);
}

pub async fn timers_are_replaced_cancelled_and_forgotten(store: &Store) {
    let (key, epoch) = instance(store, "one").await;
    let set = async |set: NewTimer| store.set_timer(key.clone(), epoch, set).await.unwrap();
    set(timer("a", 1.0, 1)).await;
    let like = timer("b", 1.0, 2);
    assert_eq!(
        set(NewTimer {
            is_idempotent: true,
            ..like
        })
        .await
        .id,
        "a",
        "one that does the same stands for it"
    );

    let taken = store
        .lease_timers(vec!["counter".into()], at(5), at(9), 10)
        .await
        .unwrap();
    set(timer("a", 7.0, 3)).await;
    store.end_timer(taken[0].clone(), None).await.unwrap();

    let left = store.timers(key.clone(), None, 0, 9).await.unwrap();
    assert_eq!(
        left,
        [timer("a", 7.0, 3).timer],
        "what was set while the former ran is there"
    );

    assert_eq!(
        store.cancel_timer(key.clone(), epoch, "a".into()).await,
        Ok(true)
    );
    assert_eq!(
        store.cancel_timer(key.clone(), epoch, "a".into()).await,
        Ok(false)
    );

    set(timer("a", 1.0, 4)).await;
    store
        .delete_instance_if_empty(key.clone(), epoch)
        .await
        .unwrap();
    let claimed = store.claim_instance(key.clone(), at(0), 9).await.unwrap();
    assert!(claimed.has_timers);
    store
        .delete_instance(key.clone(), claimed.epoch)
        .await
        .unwrap();
    assert!(store.timers(key, None, 0, 9).await.unwrap().is_empty());
}
