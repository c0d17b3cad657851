//! Interventions: requests for human input.

use muster_protocol::agents::account::User;
use muster_protocol::base::ids::{AppId, InterventionId};
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::{AppLimits, RealtimeApp};
use muster_protocol::realtime::intervention::{Intervention, InterventionRequest};

use super::{at, entropy, user};
use crate::{Store, StoreError};

async fn app(store: &Store, n: u8) -> AppId {
    let User { id: owner, .. } = user(n);
    store.create_user(user(n)).await.unwrap();
    let id = AppId::new(at(0), entropy(n));
    let limits = AppLimits::default();
    let app = RealtimeApp {
        end_users: None,
        signing_key: None,
        id,
        owner,
        name: "App".into(),
        created_at: at(0),
        limits,
        namespaces: Vec::new(),
        is_bound: false,
        revision: 0,
    };
    store.create_app(app, 1).await.unwrap();
    id
}

fn question(n: u8, to: &str) -> Intervention {
    let question = InterventionRequest {
        to: to.into(),
        from: None,
        question: Json::from_value(&"Pay \u{0}?"),
        options: None,
        deadline_ms: 100,
        default: Some(Json::null()),
        key: None,
    };

    let now = at(i64::from(n));
    question
        .ask("agent", InterventionId::new(now, entropy(n)), now)
        .unwrap()
}

pub async fn questions_are_asked_once_and_settled_once(store: &Store) {
    let one = app(store, 1).await;
    let two = app(store, 2).await;
    let [first, second, third] = [question(1, "ada"), question(2, "ada"), question(3, "bob")];
    assert_eq!(
        store
            .create_intervention(one, first.clone(), Some([7; 32]), 2)
            .await,
        Ok(first.clone())
    );
    assert_eq!(
        store
            .create_intervention(one, second.clone(), Some([7; 32]), 2)
            .await,
        Ok(first.clone()),
        "under the same key"
    );
    assert_eq!(
        store
            .create_intervention(two, second.clone(), Some([7; 32]), 2)
            .await,
        Ok(second.clone()),
        "of another app"
    );
    assert_eq!(
        store.create_intervention(one, third.clone(), None, 2).await,
        Ok(third.clone())
    );
    assert_eq!(
        store
            .create_intervention(one, question(4, "ada"), None, 2)
            .await,
        Err(StoreError::LimitReached)
    );
    assert_eq!(store.intervention(one, first.id).await, Ok(first.clone()));
    assert_eq!(
        store.intervention(two, first.id).await,
        Err(StoreError::NotFound)
    );
    let open = async |peer: Option<&str>| {
        store
            .open_interventions(one, peer.map(Into::into), None, 9)
            .await
            .unwrap()
    };
    assert_eq!(open(Some("ada")).await, std::slice::from_ref(&first));
    assert_eq!(open(None).await, [first.clone(), third.clone()]);
    assert_eq!(
        store.open_interventions(one, None, Some(first.id), 9).await,
        Ok(vec![third.clone()])
    );

    let answered = first
        .answer("ada", Json::from_value(&"yes"), at(5))
        .unwrap()
        .unwrap();
    assert_eq!(
        store.settle_intervention(two, answered.clone()).await,
        Err(StoreError::Conflict)
    );
    store
        .settle_intervention(one, answered.clone())
        .await
        .unwrap();
    assert_eq!(
        store.settle_intervention(one, first.expire(at(6))).await,
        Err(StoreError::Conflict)
    );
    assert_eq!(store.intervention(one, first.id).await, Ok(answered));
    assert_eq!(open(Some("ada")).await, []);

    let due = async |ms| store.due_interventions(at(ms), 9).await.unwrap();
    assert_eq!(store.next_deadline().await, Ok(Some(at(102))));
    assert_eq!(due(101).await, []);
    assert_eq!(due(103).await, [(two, second), (one, third)]);
    assert_eq!(store.purge_interventions(at(5), 9).await, Ok(0));
    assert_eq!(store.purge_interventions(at(6), 9).await, Ok(1));
    // Deleting an app also deletes its questions.
    store.delete_app(one, at(7)).await.unwrap();
    assert_eq!(due(103).await.len(), 1);
}
