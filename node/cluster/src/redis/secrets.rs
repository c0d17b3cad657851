//! The secrets with which the nodes of a cluster encrypt their messages through Redis.
//!
//! A node encrypts with one secret, and also accepts a second. An operator can therefore replace
//! the secret one node at a time, and at every step each node can read every other node.

use muster_platform::error::ConfigError;

use super::envelope::{ClusterSecret, EnvelopeOpener, EnvelopeSealer, EnvelopeSenderId};

/// The minimum length of a secret. It must be long, because anyone who can read from Redis can
/// try to guess it offline.
const SECRET_BYTES_MIN: usize = 32;

/// The secrets as the operator gave them. The type does not implement `Debug`, so that they cannot
/// be logged.
pub struct ClusterSecrets {
    /// `MUSTER_CLUSTER_SECRET`, with which this node encrypts.
    pub current: Option<String>,
    /// `MUSTER_CLUSTER_SECONDARY_SECRET`, which this node only accepts.
    pub secondary: Option<String>,
}

impl ClusterSecrets {
    /// Returns the sealer and the opener of one process. `sender_id` must be a fresh random value.
    /// Fails if the current secret is missing, or if a secret is too short.
    pub(super) fn prepare_encryption(
        &self,
        cluster: &str,
        sender_id: EnvelopeSenderId,
    ) -> Result<(EnvelopeSealer, EnvelopeOpener), ConfigError> {
        let current = self.current.as_deref().unwrap_or_default();
        if current.len() < SECRET_BYTES_MIN {
            return Err(ConfigError(format!(
                "cluster.redis_url: needs `MUSTER_CLUSTER_SECRET` in the environment, to encrypt \
                 messages sent through Redis. The secret must have at least {SECRET_BYTES_MIN} bytes \
                 and be the same on every node. You can generate a secret with `openssl rand -hex 32`"
            )));
        }

        let secondary = self.secondary.as_deref();
        if secondary.is_some_and(|secret| secret.len() < SECRET_BYTES_MIN) {
            return Err(ConfigError(format!(
                "MUSTER_CLUSTER_SECONDARY_SECRET: must have at least {SECRET_BYTES_MIN} bytes. You can \
                 generate a secret with `openssl rand -hex 32`"
            )));
        }

        let current = ClusterSecret::new(current, cluster);
        let secondary = secondary.map(|secret| ClusterSecret::new(secret, cluster));
        let sealer = EnvelopeSealer::new(&current, sender_id).ok_or_else(|| {
            ConfigError("cannot derive an encryption key from `MUSTER_CLUSTER_SECRET`".into())
        })?;
        let opener = EnvelopeOpener::new(current).also_accepting(secondary);
        Ok((sealer, opener))
    }
}
