//! Revoking a credential cascades to what was created with it.

use std::collections::BTreeSet;

use muster_protocol::agents::account::{CredentialKind, CredentialOwner, StoredCredential};
use muster_protocol::agents::agent::AgentStatus;
use muster_protocol::base::ids::CredentialId;
use muster_protocol::webhooks::{Webhook, WebhookAttemptOutcome};

use super::webhooks::{delivery, drain, listed, settled, webhook};
use super::{add_agent, agent, at, credential, hash, task, user};
use crate::types::WebhookScope;
use crate::{Store, StoreError};

fn made_by(
    maker: CredentialId,
    n: u8,
    kind: CredentialKind,
    owner: CredentialOwner,
) -> StoredCredential {
    StoredCredential {
        issued_by: Some(maker),
        ..credential(n, kind, owner)
    }
}

async fn is_live(store: &Store, n: u8) -> bool {
    store
        .caller_by_hash(hash(n))
        .await
        .unwrap()
        .0
        .is_live(at(100))
}

pub async fn a_key_takes_along_what_it_has_issued(store: &Store) {
    let owner = CredentialOwner::Agent(add_agent(store, 1, None).await.id);
    let key = |n, maker| made_by(maker, n, CredentialKind::AgentKey, owner);
    let first = credential(1, CredentialKind::AgentKey, owner);
    let second = key(2, first.id);
    let other = key(3, first.id);
    let third = key(4, second.id);
    let session = StoredCredential {
        parent: Some(third.id),
        ..credential(5, CredentialKind::Session, owner)
    };
    for (credential, n) in [(&second, 2), (&other, 3), (&third, 4), (&session, 5)] {
        store
            .create_credential(credential.clone(), hash(n), 10)
            .await
            .unwrap();
    }
    assert_eq!(
        store.caller_by_hash(hash(4)).await.unwrap().0,
        third,
        "it is kept who has issued it"
    );
    let revoked = store
        .revoke_credential(owner, second.id, at(50), false)
        .await;
    assert_eq!(revoked, Ok(vec![second.id, third.id, session.id]));
    assert!(
        is_live(store, 1).await && is_live(store, 3).await,
        "neither its maker nor that one's others"
    );
    let late = store
        .create_credential(key(6, second.id), hash(6), 10)
        .await;
    assert_eq!(
        late,
        Err(StoreError::NotFound),
        "what is revoked issues nothing"
    );

    // The successor takes the old key's place. It has the same issuer, and becomes the issuer of
    // the keys that the old key issued.
    let child = key(7, other.id);
    store
        .create_credential(child.clone(), hash(7), 10)
        .await
        .unwrap();
    let next = credential(8, CredentialKind::AgentKey, owner);
    let (next, revoked) = store
        .rotate_credential(other.id, next, hash(8))
        .await
        .unwrap();
    assert_eq!((next.issued_by, revoked), (Some(first.id), vec![other.id]));
    assert_eq!(
        store.caller_by_hash(hash(7)).await.unwrap().0.issued_by,
        Some(next.id)
    );
    store
        .revoke_credential(owner, other.id, at(60), false)
        .await
        .unwrap();
    assert!(is_live(store, 7).await, "it is not that one's any more");
    let revoked = store
        .revoke_credential(owner, first.id, at(70), false)
        .await;
    assert_eq!(revoked, Ok(vec![first.id, next.id, child.id]));
}

pub async fn a_token_takes_keys_along_when_that_is_asked(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    let owner = CredentialOwner::User(user(1).id);
    let token = credential(1, CredentialKind::UserToken, owner);
    store
        .create_credential(token.clone(), hash(1), 10)
        .await
        .unwrap();

    let one = agent(2, Some(user(1).id));
    let two = agent(3, Some(user(1).id));
    let of_one = made_by(
        token.id,
        2,
        CredentialKind::AgentKey,
        CredentialOwner::Agent(one.id),
    );
    let of_two = made_by(
        token.id,
        3,
        CredentialKind::AgentKey,
        CredentialOwner::Agent(two.id),
    );
    store
        .create_agent(one.clone(), of_one.clone(), hash(2), 10)
        .await
        .unwrap();

    store
        .create_agent(two, of_two.clone(), hash(3), 10)
        .await
        .unwrap();
    let issued = made_by(
        of_one.id,
        4,
        CredentialKind::AgentKey,
        CredentialOwner::Agent(one.id),
    );
    store
        .create_credential(issued.clone(), hash(4), 10)
        .await
        .unwrap();

    let next = credential(5, CredentialKind::UserToken, owner);
    let (next, revoked) = store
        .rotate_credential(token.id, next, hash(5))
        .await
        .unwrap();
    assert_eq!(revoked, [token.id]);
    assert_eq!(
        store.revoke_credential(owner, next.id, at(50), false).await,
        Ok(vec![next.id])
    );

    assert!(is_live(store, 2).await && is_live(store, 3).await && is_live(store, 4).await);
    let late = agent(6, Some(user(1).id));
    let key = made_by(
        next.id,
        6,
        CredentialKind::AgentKey,
        CredentialOwner::Agent(late.id),
    );
    assert_eq!(
        store.create_agent(late, key, hash(6), 10).await,
        Err(StoreError::NotFound)
    );

    // The revocation still cascades after the rotation.
    let revoked = store.revoke_credential(owner, next.id, at(60), true).await;
    assert_eq!(revoked, Ok(vec![next.id, of_one.id, of_two.id, issued.id]));
}

pub async fn webhooks_end_with_what_they_were_made_with(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    let agent = add_agent(store, 1, Some(user(1).id)).await;
    let owner = CredentialOwner::Agent(agent.id);
    let first = credential(1, CredentialKind::AgentKey, owner);
    let stolen = made_by(first.id, 2, CredentialKind::AgentKey, owner);
    let mut passing = credential(3, CredentialKind::AgentKey, owner);
    passing.expires_at = Some(at(1_000));
    store
        .create_credential(stolen.clone(), hash(2), 10)
        .await
        .unwrap();
    store
        .create_credential(passing.clone(), hash(3), 10)
        .await
        .unwrap();
    let of = |n, maker| Webhook {
        creator_credential: maker,
        ..webhook(n, owner, &[])
    };
    let [mut kept, gone, ends, old] = [
        of(1, Some(first.id)),
        of(2, Some(stolen.id)),
        of(3, Some(passing.id)),
        // This webhook has no creating credential.
        of(4, None),
    ];
    for hook in [&kept, &gone, &old] {
        assert_eq!(
            store.create_webhook(hook.clone(), 10).await,
            Ok(hook.clone())
        );
    }
    assert_eq!(
        store.create_webhook(of(3, Some(passing.id)), 10).await,
        Ok(ends.clone())
    );
    let all = [kept.clone(), gone.clone(), ends.clone(), old.clone()];
    for whose in [
        WebhookScope::OwnedBy(owner),
        WebhookScope::UserAndAgents(user(1).id),
        WebhookScope::Everybody,
    ] {
        assert_eq!(listed(store, whose).await, all, "{whose:?}");
    }
    assert_eq!(
        listed(
            store,
            WebhookScope::OwnedBy(CredentialOwner::User(user(1).id))
        )
        .await,
        []
    );
    assert_eq!(
        listed(store, WebhookScope::UserAndAgents(user(2).id)).await,
        []
    );

    // One delivery is on its way and others wait when the webhook's credential ends.
    for n in [1, 2] {
        store.queue_delivery(gone.id, delivery(n, 1)).await.unwrap();
    }
    let claims = store
        .claim_deliveries(at(10), 7, at(500), 10, 10)
        .await
        .unwrap();
    let id = claims[0].delivery.id;
    let lease = claims[0].lease;
    assert_eq!(store.is_claimed(gone.id, id, lease, at(20)).await, Ok(true));
    assert_eq!(
        store.is_claimed(gone.id, id, lease + 1, at(20)).await,
        Ok(false),
        "another's"
    );
    assert_eq!(
        store.is_claimed(gone.id, id, lease, at(500)).await,
        Ok(false),
        "it may be another's by now"
    );
    store
        .revoke_credential(owner, stolen.id, at(30), false)
        .await
        .unwrap();
    assert_eq!(
        store.is_claimed(gone.id, id, lease, at(40)).await,
        Ok(false)
    );
    assert_eq!(
        store.create_webhook(of(5, Some(stolen.id)), 10).await,
        Err(StoreError::NotFound)
    );
    assert_eq!(
        listed(store, WebhookScope::OwnedBy(owner)).await,
        [kept.clone(), ends.clone(), old.clone()]
    );

    // A rotated key hands its webhooks on to its successor.
    let next = credential(6, CredentialKind::AgentKey, owner);
    store
        .rotate_credential(first.id, next.clone(), hash(6))
        .await
        .unwrap();
    kept.creator_credential = Some(next.id);
    assert_eq!(
        store
            .webhook(WebhookScope::UserAndAgents(user(1).id), kept.id)
            .await,
        Ok(kept.clone())
    );
    assert_eq!(
        store
            .webhook(WebhookScope::UserAndAgents(user(2).id), kept.id)
            .await,
        Err(StoreError::NotFound)
    );

    // A webhook outlives its credential, which is kept so that it can still be revoked.
    store.purge_credentials(at(1_001), 10).await.unwrap();
    store.queue_delivery(ends.id, delivery(3, 1)).await.unwrap();
    assert_eq!(
        drain(store).await,
        BTreeSet::from([(ends.id, "webhook.test".to_owned())])
    );
    store
        .revoke_credential(owner, passing.id, at(2_000), false)
        .await
        .unwrap();
    assert_eq!(
        listed(store, WebhookScope::OwnedBy(owner)).await,
        [kept.clone(), old.clone()]
    );
    assert_eq!(
        store
            .delete_webhook(WebhookScope::UserAndAgents(user(2).id), old.id)
            .await,
        Err(StoreError::NotFound)
    );
    assert_eq!(
        store
            .delete_webhook(WebhookScope::UserAndAgents(user(1).id), old.id)
            .await
            .map(drop),
        Ok(())
    );
    assert_eq!(
        store
            .delete_webhook(WebhookScope::Everybody, kept.id)
            .await
            .map(drop),
        Ok(())
    );
}

pub async fn an_agent_that_is_stopped_is_told_nothing_more(store: &Store) {
    store.create_user(user(1)).await.unwrap();
    let agent = add_agent(store, 1, Some(user(1).id)).await;
    let other = add_agent(store, 2, None).await;
    let own = webhook(1, CredentialOwner::Agent(agent.id), &[]);
    let owners = webhook(
        2,
        CredentialOwner::User(user(1).id),
        &["task.created", "agent.status_changed"],
    );

    for hook in [&own, &owners] {
        store.create_webhook(hook.clone(), 10).await.unwrap();
    }

    let heard = |expected: &[(&Webhook, &str)]| {
        expected
            .iter()
            .map(|(hook, event)| (hook.id, (*event).to_owned()))
            .collect::<BTreeSet<_>>()
    };

    store
        .create_task(task(1, &agent, &other), None)
        .await
        .unwrap();
    store
        .set_agent_status(agent.id, AgentStatus::Suspended, at(10))
        .await
        .unwrap();

    let expected = [
        (&own, "agent.status_changed"),
        (&owners, "task.created"),
        (&owners, "agent.status_changed"),
    ];
    assert_eq!(
        drain(store).await,
        heard(&expected),
        "what waited for it keeps waiting"
    );

    store
        .create_task(task(2, &agent, &other), None)
        .await
        .unwrap();
    assert_eq!(drain(store).await, heard(&[(&owners, "task.created")]));
    let refused = store
        .create_webhook(webhook(3, CredentialOwner::Agent(agent.id), &[]), 10)
        .await;
    assert_eq!(refused, Err(StoreError::NotFound));
    store
        .set_agent_status(agent.id, AgentStatus::Active, at(20))
        .await
        .unwrap();

    let mut resumed = Vec::new();
    for lease in 1..=3 {
        let claims = store
            .claim_deliveries(at(10_000), lease, at(20_000), 10, 10)
            .await
            .unwrap();
        for claim in claims {
            let done = settled(&claim.delivery, WebhookAttemptOutcome::Delivered, None);
            store
                .settle_delivery(claim.webhook.id, lease, done)
                .await
                .unwrap();
            if claim.webhook.id == own.id {
                resumed.push(claim.delivery.event);
            }
        }
    }
    resumed.sort();
    assert_eq!(
        resumed,
        ["agent.status_changed", "task.created", "task.created"]
    );

    store
        .create_task(task(3, &agent, &other), None)
        .await
        .unwrap();
    assert_eq!(
        drain(store).await,
        heard(&[(&own, "task.created"), (&owners, "task.created")]),
        "it goes on"
    );

    store
        .set_agent_status(agent.id, AgentStatus::Banned, at(30))
        .await
        .unwrap();
    assert_eq!(
        listed(store, WebhookScope::Everybody).await,
        [owners],
        "for good"
    );
}
