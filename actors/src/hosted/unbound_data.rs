//! Finds the stored data that a host of a Cloudflare project would no longer reach. Such a host is
//! rejected, because a renamed class or KV namespace would otherwise start empty.
//!
//! A project's KV namespaces are the instances of one class, its *KV class*.

use muster_protocol::hosted::frame::{ClassDeclaration, Hello};
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::project::{KV_CLASS_SUFFIX, have_common_key};
use muster_store::StoreResult;
use muster_store::types::{AgentClass, ClassOwner};
use smol_str::SmolStr;

use super::HostedAgents;

/// Returns why the host may not start, if it leaves data without a binding. `owners` lists the
/// accounts on whose behalf the host acts.
pub(super) async fn find_unbound_data(
    hosted: &HostedAgents,
    hello: &Hello,
    owners: &[ClassOwner],
) -> StoreResult<Option<String>> {
    let is_project = |declared: &ClassDeclaration| !declared.deployment_keys.is_empty();
    if !hello.classes.iter().any(is_project) {
        return Ok(None);
    }

    let mut has_new_class = false;
    let mut new_namespaces = Vec::new();
    for declared in &hello.classes {
        let name = &declared.class;
        let stored = hosted.classes.get_stored(name.clone()).await?;
        let stored = stored.filter(|class| owners.contains(&class.owner));
        has_new_class |= stored.is_none();

        let instances = stored.map_or(0, |class| class.instances);
        if instances == 0 {
            new_namespaces.extend_from_slice(&declared.kv_namespaces);
        } else if has_unbound_namespace(hosted, declared, instances).await? {
            return Ok(Some(format!(
                "a KV namespace in {name} has data but no binding. Restore its `id`, or run `muster instance remove`"
            )));
        }
    }

    for class in undeclared_classes(hosted, hello, owners).await? {
        // During a deployment, a host with the old code may restart while a newer host runs a class
        // that the old code lacks.
        let is_abandoned = has_new_class || hosted.offers.count_hosts(&class.name) == 0;
        let is_own = hello
            .classes
            .iter()
            .any(|declared| have_common_key(&declared.deployment_keys, &class.deployment_keys));

        if (is_own && is_abandoned)
            || is_left_behind_by_transfer(hosted, hello, &class, &new_namespaces).await?
        {
            return Ok(Some(format!(
                "{} has data but no binding. Add a migration that moves or deletes it, or run `muster class remove`",
                class.name
            )));
        }
    }
    Ok(None)
}

/// Returns whether a KV class, which has this many instances, has one that the host does not bind.
async fn has_unbound_namespace(
    hosted: &HostedAgents,
    declared: &ClassDeclaration,
    instances: u64,
) -> StoreResult<bool> {
    let namespaces = &declared.kv_namespaces;
    if namespaces.is_empty() {
        return Ok(false);
    }

    let bound = count_stored(hosted, &declared.class, namespaces).await?;
    // The other namespace may belong to newer code, unless this host brings a new one in its place.
    let may_be_older_code =
        bound == namespaces.len() && hosted.offers.count_hosts(&declared.class) > 0;
    Ok(instances > bound as u64 && !may_be_older_code)
}

/// Returns the owners' classes that have data, and that the host neither declares nor deletes.
async fn undeclared_classes(
    hosted: &HostedAgents,
    hello: &Hello,
    owners: &[ClassOwner],
) -> StoreResult<Vec<AgentClass>> {
    let mut classes = Vec::new();
    for owner in owners {
        for name in hosted.classes.names_by_owner(*owner).await? {
            let is_mentioned = hello.deleted_classes.contains(&name)
                || hello.classes.iter().any(|declared| declared.class == name);
            if !is_mentioned
                && let Some(class) = hosted.classes.get_stored(name).await?
                && class.instances > 0
            {
                classes.push(class);
            }
        }
    }
    Ok(classes)
}

/// Returns whether `class` is the KV class of a project whose other classes the host takes over, and
/// has a namespace that would start empty in the host's own KV class.
async fn is_left_behind_by_transfer(
    hosted: &HostedAgents,
    hello: &Hello,
    class: &AgentClass,
    new_namespaces: &[SmolStr],
) -> StoreResult<bool> {
    let is_of_former_project = hello
        .classes
        .iter()
        .any(|declared| have_common_key(&declared.former_projects, &class.project_keys));
    Ok(is_of_former_project
        && class.name.ends_with(KV_CLASS_SUFFIX)
        && count_stored(hosted, &class.name, new_namespaces).await? > 0)
}

/// Counts the names for which the class has an instance.
async fn count_stored(
    hosted: &HostedAgents,
    class: &SmolStr,
    names: &[SmolStr],
) -> StoreResult<usize> {
    let mut count = 0;
    for name in names {
        let key = InstanceKey {
            class: class.clone(),
            name: name.clone(),
        };
        count += usize::from(hosted.core.store.has_instance(key).await?);
    }
    Ok(count)
}
