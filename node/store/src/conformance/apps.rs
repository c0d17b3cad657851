//! Realtime apps, their keys and their usage counters.

use muster_protocol::base::ids::{AgentId, AppId, AppKeyId, CredentialId};
use muster_protocol::realtime::app::{
    Actions, AppKey, AppLimits, ChannelPatterns, KeyKind, RealtimeApp,
};

use super::{at, entropy, user};
use crate::types::{AppUsage, PageRequest};
use crate::{Store, StoreError};

fn app(n: u8, owner: u8) -> RealtimeApp {
    RealtimeApp {
        end_users: None,
        signing_key: None,
        id: AppId::new(at(i64::from(n)), entropy(n)),
        owner: user(owner).id,
        name: format!("App {n} \u{0}"),
        created_at: at(i64::from(n)),
        limits: AppLimits::default(),
        namespaces: Vec::new(),
        is_bound: false,
        revision: 0,
    }
}

fn key(n: u8, of: &RealtimeApp) -> AppKey {
    AppKey {
        id: AppKeyId::new(at(i64::from(n)), entropy(n)),
        app: of.id,
        kind: KeyKind::Secret(format!("secret {n}")),
        label: None,
        channel_patterns: ChannelPatterns::parse(vec!["room/*".into()]).unwrap(),
        actions: Actions::from_names(["publish", "subscribe"]),
        allowed_origins: Vec::new(),
        created_at: at(i64::from(n)),
        revoked_at: None,
    }
}

pub async fn apps_belong_to_users_and_keys_to_apps(store: &Store) {
    for n in 1..=2 {
        store.create_user(user(n)).await.unwrap();
    }
    let first = app(1, 1);
    let second = app(2, 1);
    let other = app(3, 2);
    for app in [&first, &second, &other] {
        store.create_app(app.clone(), 2).await.unwrap();
    }
    assert_eq!(
        store.create_app(app(4, 1), 2).await,
        Err(StoreError::LimitReached)
    );
    let page = PageRequest {
        limit: 10,
        after: None,
    };
    assert_eq!(
        store.apps(Some(user(1).id), page).await.unwrap().items,
        [first.clone(), second.clone()]
    );
    assert_eq!(store.apps(None, page).await.unwrap().total, 3);
    assert_eq!(
        store.app(Some(user(2).id), first.id).await,
        Err(StoreError::NotFound)
    );
    let renamed = RealtimeApp {
        name: "Renamed".into(),
        revision: 1,
        ..first.clone()
    };
    store.save_app(renamed.clone(), None).await.unwrap();
    assert_eq!(
        store
            .save_app(
                RealtimeApp {
                    revision: 1,
                    ..first.clone()
                },
                None
            )
            .await,
        Err(StoreError::Conflict)
    );
    assert_eq!(store.app(None, first.id).await, Ok(renamed.clone()));

    let one = key(1, &first);
    let two = key(2, &first);
    store.create_app_key(one.clone(), None, 2).await.unwrap();
    store.create_app_key(two.clone(), None, 2).await.unwrap();
    assert_eq!(
        store.create_app_key(key(3, &first), None, 2).await,
        Err(StoreError::LimitReached)
    );
    assert_eq!(
        store.create_app_key(key(3, &app(9, 1)), None, 2).await,
        Err(StoreError::NotFound)
    );
    assert_eq!(store.app_key(one.id).await, Ok((one.clone(), renamed)));
    assert_eq!(
        store.revoke_app_key(second.id, one.id, at(50)).await,
        Err(StoreError::NotFound)
    );
    store
        .revoke_app_key(first.id, one.id, at(50))
        .await
        .unwrap();
    store
        .revoke_app_key(first.id, one.id, at(60))
        .await
        .unwrap();
    let revoked = AppKey {
        revoked_at: Some(at(50)),
        ..one.clone()
    };
    assert_eq!(
        store.app_keys(first.id).await,
        Ok(vec![revoked, two.clone()])
    );
    store.create_app_key(key(3, &first), None, 2).await.unwrap();

    // Other nodes learn of a revoked app key in the same way as of any revoked credential.
    let ended = |id: AppKeyId| CredentialId::from_bytes(*id.as_bytes());
    assert_eq!(
        store.credentials_ended_since(at(40), None, 10).await,
        Ok(vec![(at(50), ended(one.id))])
    );
    assert_eq!(
        store.delete_app(first.id, at(70)).await,
        Ok(vec![two.id, key(3, &first).id])
    );
    assert_eq!(store.app_key(two.id).await, Err(StoreError::NotFound));
    assert_eq!(
        store
            .credentials_ended_since(at(60), None, 10)
            .await
            .unwrap()
            .len(),
        2
    );
    store.purge_credentials(at(80), 10).await.unwrap();
    assert_eq!(
        store.credentials_ended_since(at(40), None, 10).await,
        Ok(Vec::new())
    );
}

pub async fn an_agent_is_bound_to_one_app(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    let one = app(1, 1);
    let two = app(2, 1);
    for app in [&one, &two] {
        store.create_app(app.clone(), 2).await.unwrap();
    }

    let agents: Vec<_> = (1..=2).map(|n| AgentId::new(at(0), entropy(n))).collect();
    let bind = async |app: &RealtimeApp, revision, agents: &[AgentId]| {
        store
            .save_app(
                RealtimeApp {
                    revision,
                    ..app.clone()
                },
                Some(agents.to_vec()),
            )
            .await
    };

    assert_eq!(bind(&one, 1, &agents).await, Ok(()));
    assert_eq!(
        bind(&two, 1, &agents[1..]).await,
        Err(StoreError::AlreadyExists)
    );
    assert_eq!(
        store.app(None, two.id).await.unwrap().revision,
        0,
        "nothing was changed"
    );

    assert_eq!(store.app_agents(one.id).await, Ok(agents.clone()));
    assert_eq!(bind(&one, 2, &agents[..1]).await, Ok(()));
    assert_eq!(bind(&two, 1, &agents[1..]).await, Ok(()));
    assert_eq!(store.app_of_agent(agents[1]).await.unwrap().id, two.id);
    store.delete_app(two.id, at(1)).await.unwrap();
    assert_eq!(
        store.app_of_agent(agents[1]).await,
        Err(StoreError::NotFound)
    );
}

pub async fn what_an_app_uses_is_counted_by_the_month(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    let app = app(1, 1);
    store.create_app(app.clone(), 1).await.unwrap();
    let usage = |messages, connections_most| {
        Ok(AppUsage {
            messages,
            peak_connections: connections_most,
        })
    };
    assert_eq!(
        store.count_app_usage(app.id, at(0), 3, 5).await,
        usage(3, 5)
    );

    assert_eq!(
        store.count_app_usage(app.id, at(0), 4, 2).await,
        usage(7, 5)
    );
    assert_eq!(
        store.count_app_usage(app.id, at(9), 0, 1).await,
        usage(0, 1)
    );

    store.delete_app(app.id, at(10)).await.unwrap();
    assert_eq!(
        store.count_app_usage(app.id, at(0), 1, 1).await,
        usage(0, 0)
    );
}
