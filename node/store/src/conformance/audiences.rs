//! An agent's audience is stored with it and enforced in discovery.

use std::collections::HashSet;

use muster_protocol::agents::account::{CredentialKind, CredentialOwner};
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::audience::{AgentAudience, Viewer};
use muster_protocol::agents::discovery::DiscoveryQuery;

use super::{add_agent, agent, at, credential, hash, user};
use crate::Store;

pub async fn agents_are_found_by_whom_they_are_for(store: &Store) {
    for n in 1..=2 {
        store.create_user(user(n)).await.unwrap();
    }

    let everybodys = add_agent(store, 1, Some(user(1).id)).await;
    let friend = add_agent(store, 2, Some(user(2).id)).await;
    let stranger = add_agent(store, 3, None).await;
    let mut added = Vec::new();
    for (n, owner, visible_to) in [
        (4, Some(user(1).id), AgentAudience::Owner),
        (
            5,
            Some(user(1).id),
            AgentAudience::Listed(vec![friend.id, agent(9, None).id]),
        ),
        (6, None, AgentAudience::Owner),
    ] {
        let new = Agent {
            visible_to,
            takes_work_from: AgentAudience::Owner,
            ..agent(n, owner)
        };
        let key = credential(n, CredentialKind::AgentKey, CredentialOwner::Agent(new.id));
        store
            .create_agent(new.clone(), key, hash(n), 10)
            .await
            .unwrap();
        assert_eq!(store.agent(new.id).await, Ok(new.clone()));
        added.push(new);
    }

    let found = async |viewer: &Viewer| {
        let agents = store
            .find_agents(&DiscoveryQuery::default(), viewer, &HashSet::new(), 10)
            .await
            .unwrap();
        agents.into_iter().map(|agent| agent.id).collect::<Vec<_>>()
    };

    let [own, listed, orphan] = [added[0].id, added[1].id, added[2].id];
    let public = [everybodys.id, friend.id, stranger.id];
    assert_eq!(found(&Viewer::default()).await, public);
    assert_eq!(
        found(&stranger.viewer()).await,
        public,
        "no owner is never the same owner"
    );

    assert_eq!(
        found(&friend.viewer()).await,
        [public.as_slice(), &[listed]].concat()
    );
    assert_eq!(
        found(&everybodys.viewer()).await,
        [public.as_slice(), &[own, listed]].concat()
    );

    let user = Viewer {
        agent: None,
        owner: Some(user(1).id),
    };
    assert_eq!(
        found(&user).await,
        [public.as_slice(), &[own, listed]].concat()
    );

    assert_eq!(
        found(&added[2].viewer()).await,
        [public.as_slice(), &[orphan]].concat(),
        "itself"
    );
    let capabilities = store.capabilities(100).await.unwrap();
    assert_eq!(
        capabilities
            .iter()
            .find(|(name, _)| name == "code")
            .map(|(_, count)| *count),
        Some(3)
    );

    assert!(capabilities.iter().all(|(name, _)| name != "c4"));
    let open = Agent {
        visible_to: AgentAudience::Everybody,
        updated_at: at(9),
        ..added[0].clone()
    };
    store.update_agent(&added[0], open.clone()).await.unwrap();
    assert_eq!(store.agent(own).await, Ok(open));
    assert!(found(&stranger.viewer()).await.contains(&own));
}
