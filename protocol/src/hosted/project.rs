//! Decides whether two hosts belong to the same project, so that one project does not take over the
//! data of another project's class with the same name.
//!
//! A *host* is a process that runs the classes of hosted agents. A *project* is a program that was
//! written for Cloudflare's Workers.
//!
//! Names cannot tell a project from its copy, or one program with Muster's `Agent` from another. A
//! class therefore also remembers the *locations* of the programs that have hosted it. A new
//! location is only reported, because a program may simply have been moved.

use smol_str::SmolStr;

use super::frame::ClassDeclaration;
use crate::base::text::truncate_middle;

/// All classes that are built on Muster's own `Agent` count as one project. They store their state
/// and timers in another place than a Cloudflare project does.
const AGENT_CLASS_KEY: &str = "Muster's Agent";

/// The end of the name of the class in which a project keeps its KV namespaces.
pub const KV_CLASS_SUFFIX: &str = "-kv";

/// How many keys a class remembers. The keys that were declared longest ago are dropped.
const REMEMBERED_KEYS_MAX: usize = 64;

/// How many locations a class remembers. The oldest are dropped.
pub const REMEMBERED_LOCATIONS_MAX: usize = 16;
const LOCATION_CHARS_MAX: usize = 256;
/// The usual length of an abbreviated commit hash.
const COMMIT_HASH_CHARS_MIN: usize = 7;

/// The project that declares a class.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProjectIdentity {
    /// Two projects are the same if they have a key in common. The list is empty if the project is
    /// unknown, because its host has not identified it.
    pub keys: Vec<SmolStr>,
    /// The keys of the projects whose data this project means to take over.
    former_keys: Vec<SmolStr>,
}

fn have_common_key(one: &[SmolStr], other: &[SmolStr]) -> bool {
    one.iter().any(|key| other.contains(key))
}

impl ProjectIdentity {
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

    /// Returns whether `keys` are known to be those of another project.
    #[must_use]
    pub fn differs_from(&self, keys: &[SmolStr]) -> bool {
        !self.keys.is_empty() && !keys.is_empty() && !have_common_key(&self.keys, keys)
    }

    /// Returns whether this project may use a class of the project that has `keys`.
    #[must_use]
    pub fn may_use_class_of(&self, keys: &[SmolStr]) -> bool {
        !self.differs_from(keys) || have_common_key(&self.former_keys, keys)
    }
}

/// Returns whether a class with these keys was last hosted with Muster's own `Agent`.
#[must_use]
pub fn is_agent_class(keys: &[SmolStr]) -> bool {
    keys.iter().any(|key| key == AGENT_CLASS_KEY)
}

/// Returns whether two classes with these keys belong to the same Cloudflare project.
#[must_use]
pub fn is_same_cloudflare_project(one: &[SmolStr], other: &[SmolStr]) -> bool {
    !is_agent_class(one) && have_common_key(one, other)
}

/// Replaces the names of release folders in a location with `*`, because many deployment tools put
/// each release into a new folder.
#[must_use]
pub fn stable_location(location: &str) -> SmolStr {
    let mut segments = Vec::new();
    for segment in location.split(['/', '\\']) {
        segments.push(if is_release_name(segment) {
            "*"
        } else {
            segment
        });
    }

    let line = segments.join("/").replace(char::is_control, " ");
    SmolStr::new(truncate_middle(&line, LOCATION_CHARS_MAX))
}

/// Returns whether a folder's name is only a number, a version, a date or a commit hash.
fn is_release_name(name: &str) -> bool {
    let name = name.strip_prefix('v').unwrap_or(name);
    let is_number = name.starts_with(|first: char| first.is_ascii_digit())
        && name
            .chars()
            .all(|letter| letter.is_ascii_digit() || ".-_:TZ".contains(letter));
    let is_commit_hash = name.len() >= COMMIT_HASH_CHARS_MIN
        && name.chars().all(|letter| letter.is_ascii_hexdigit());
    is_number || is_commit_hash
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

        for (newcomer, holder, is_allowed) in [
            (&shop, &shop, true),
            (&blog, &shop, false),
            (&heir, &shop, true),
            (&shop, &heir, false),
            (&agent, &agent, true),
            (&agent, &shop, false),
            (&shop, &agent, false),
            (&shop, &unknown, true),
            (&unnamed(["here", "v2"]), &unnamed(["here", "v1"]), true),
            (&unnamed(["there", "v2"]), &unnamed(["here", "v1"]), false),
            (&unnamed(["here", "v1"]), &shop, false),
        ] {
            assert_eq!(
                newcomer.may_use_class_of(&holder.keys),
                is_allowed,
                "{newcomer:?} after {holder:?}"
            );
        }
    }

    #[test]
    fn hosts_in_two_folders_can_be_deployed_one_by_one() {
        let host = |folder: &str, content: &str| ProjectIdentity {
            keys: vec![folder.into(), content.into()],
            former_keys: Vec::new(),
        };
        let stored = host("b", "v1").with_stored_keys(&host("a", "v1").keys).keys;

        let deployed = host("a", "v2").with_stored_keys(&stored);
        assert!(deployed.may_use_class_of(&stored));
        assert!(deployed.may_use_class_of(&host("b", "v1").keys));
        assert!(!host("b", "v1").differs_from(&deployed.keys));

        let stranger = host("c", "other").with_stored_keys(&stored);
        assert!(!stranger.may_use_class_of(&stored));
    }
}
