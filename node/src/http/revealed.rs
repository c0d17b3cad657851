//! Secrets in answers. Serializing one marks the answer, which is then never stored or cached.

use std::cell::Cell;

use muster_protocol::agents::account::Secret;
use muster_protocol::base::json::Json;
use serde::{Serialize, Serializer};

thread_local! {
    /// Serde passes no state to a value, so this is how a secret at any depth reports itself.
    static IS_REVEALED: Cell<bool> = const { Cell::new(false) };
}

/// A secret that an answer shows to its owner.
#[derive(Clone)]
pub struct Revealed(String);

/// Marks a response that holds a [`Revealed`].
#[derive(Clone, Copy, Debug)]
pub struct HoldsSecret;

impl From<&Secret> for Revealed {
    fn from(secret: &Secret) -> Self {
        Self(secret.reveal().to_owned())
    }
}

impl From<String> for Revealed {
    fn from(secret: String) -> Self {
        Self(secret)
    }
}

impl std::fmt::Debug for Revealed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Revealed(…)")
    }
}

impl Serialize for Revealed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        IS_REVEALED.set(true);
        serializer.serialize_str(&self.0)
    }
}

/// Serializes an answer's data, and says whether it holds a secret.
pub fn serialize(data: &impl Serialize) -> (Json, Option<HoldsSecret>) {
    IS_REVEALED.set(false);
    let json = Json::of(data);
    (json, IS_REVEALED.get().then_some(HoldsSecret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_marks_its_answer_at_any_depth_and_no_other() {
        let (json, mark) = serialize(&("key", [Some(Revealed::from("s".to_owned()))]));
        assert_eq!((json.as_str(), mark.is_some()), (r#"["key",["s"]]"#, true));
        assert!(serialize(&("key", [None::<Revealed>])).1.is_none());
    }
}
