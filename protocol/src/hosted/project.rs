//! Decides whether two hosts belong to the same project, so that one project does not take over the
//! data of another project's class with the same name.
//!
//! A *project* is a program that was written for Cloudflare's Workers.
//!
//! A project's name cannot tell apart two projects from one template, or two programs with Muster's
//! `Agent`. The name of the program's *package* must therefore match too. The program's path does
//! not count, because deployments move.

use smol_str::SmolStr;

use super::frame::ClassDeclaration;

/// All classes that are built on Muster's own `Agent` count as one project. They store their state
/// and timers in another place than a Cloudflare project does.
const AGENT_CLASS_KEY: &str = "Muster's Agent";

/// The end of the name of the class in which a project keeps its KV namespaces.
pub const KV_CLASS_SUFFIX: &str = "-kv";

/// How many keys a class remembers. The keys that were declared longest ago are dropped.
const REMEMBERED_KEYS_MAX: usize = 64;

/// The project that declares a class.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProjectIdentity {
    /// Two projects differ unless they have a key in common. The list is empty if the project is
    /// unknown, because its host has not identified it.
    pub keys: Vec<SmolStr>,
    /// The name of the project's package, if it is known.
    pub package: Option<SmolStr>,
    /// The keys of the projects whose data this project means to take over.
    former_keys: Vec<SmolStr>,
}

#[must_use]
pub fn have_common_key(one: &[SmolStr], other: &[SmolStr]) -> bool {
    one.iter().any(|key| other.contains(key))
}

impl ProjectIdentity {
    #[must_use]
    pub const fn new(keys: Vec<SmolStr>, package: Option<SmolStr>) -> Self {
        Self {
            keys,
            package,
            former_keys: Vec::new(),
        }
    }

    #[must_use]
    pub fn from_declaration(class: &ClassDeclaration) -> Self {
        // Only the Durable Objects of a Cloudflare project set this option.
        let is_cloudflare_project = class.closes_clients_on_interruption;
        let keys = match &class.project {
            Some(name) => vec![name.clone()],
            None if is_cloudflare_project => class.project_fingerprints.clone(),
            None => vec![AGENT_CLASS_KEY.into()],
        };

        Self {
            keys,
            package: class.package.clone(),
            former_keys: class.former_projects.clone(),
        }
    }

    /// Adds the keys that a class has stored, if they are those of this project or of a former one.
    ///
    /// The hosts of a project without a name have different keys if they run in different folders.
    /// During a deployment, two of them may have a key in common only with an earlier host.
    #[must_use]
    pub fn with_stored_keys(mut self, stored_keys: &[SmolStr]) -> Self {
        if have_common_key(&self.keys, stored_keys) {
            for key in stored_keys {
                if !self.keys.contains(key) {
                    self.keys.push(key.clone());
                }
            }
            self.keys.truncate(REMEMBERED_KEYS_MAX);
        } else if have_common_key(&self.former_keys, stored_keys) {
            self.former_keys.extend_from_slice(stored_keys);
        }
        self
    }

    /// Returns whether `other` is known to be another project.
    #[must_use]
    pub fn differs_from(&self, other: &Self) -> bool {
        let has_other_keys = !self.keys.is_empty()
            && !other.keys.is_empty()
            && !have_common_key(&self.keys, &other.keys);
        let has_other_package =
            self.package.is_some() && other.package.is_some() && self.package != other.package;
        has_other_keys || has_other_package
    }

    /// Returns whether this project may use a class of `holder`.
    #[must_use]
    pub fn may_use_class_of(&self, holder: &Self) -> bool {
        !self.differs_from(holder) || have_common_key(&self.former_keys, &holder.keys)
    }
}

/// Returns whether a class with these keys was last hosted with Muster's own `Agent`.
#[must_use]
pub fn is_agent_class(keys: &[SmolStr]) -> bool {
    keys.iter().any(|key| key == AGENT_CLASS_KEY)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_class_is_shared_only_within_a_project_or_by_a_transfer() {
        let identity = |mut fields: serde_json::Value| {
            fields["class"] = json!("note");
            ProjectIdentity::from_declaration(&serde_json::from_value(fields).unwrap())
        };
        let unnamed =
            |keys: [&str; 2]| identity(json!({ "reset": true, "project_fingerprints": keys }));
        let shop = identity(json!({ "reset": true, "project": "shop" }));
        let blog = identity(json!({ "reset": true, "project": "blog" }));
        let heir =
            identity(json!({ "reset": true, "project": "store", "former_projects": ["shop"] }));
        let agent = identity(json!({}));
        let unknown = identity(json!({ "reset": true }));
        let agent_in = |package: &str| identity(json!({ "package": package }));
        let shop_in = |package: &str| {
            identity(json!({ "reset": true, "project": "shop", "package": package }))
        };

        for (newcomer, holder, is_allowed) in [
            (&shop, &shop, true),
            (&blog, &shop, false),
            (&heir, &shop, true),
            (&shop, &heir, false),
            (&agent, &agent, true),
            (&agent, &shop, false),
            (&shop, &agent, false),
            (&shop, &unknown, true),
            (&agent_in("clinic"), &agent, true),
            (&agent_in("clinic"), &agent_in("clinic"), true),
            (&agent_in("bakery"), &agent_in("clinic"), false),
            (&shop_in("bakery"), &shop_in("clinic"), false),
            (&heir, &shop_in("clinic"), true),
            (&unnamed(["here", "v2"]), &unnamed(["here", "v1"]), true),
            (&unnamed(["there", "v2"]), &unnamed(["here", "v1"]), false),
            (&unnamed(["here", "v1"]), &shop, false),
        ] {
            assert_eq!(
                newcomer.may_use_class_of(holder),
                is_allowed,
                "{newcomer:?} after {holder:?}"
            );
        }
    }

    #[test]
    fn hosts_in_two_folders_can_be_deployed_one_by_one() {
        let host = |folder: &str, content: &str| {
            ProjectIdentity::new(vec![folder.into(), content.into()], None)
        };
        let stored = host("b", "v1").with_stored_keys(&host("a", "v1").keys);

        let deployed = host("a", "v2").with_stored_keys(&stored.keys);
        assert!(deployed.may_use_class_of(&stored));
        assert!(deployed.may_use_class_of(&host("b", "v1")));
        assert!(!host("b", "v1").differs_from(&deployed));

        let stranger = host("c", "other").with_stored_keys(&stored.keys);
        assert!(!stranger.may_use_class_of(&stored));
    }
}
