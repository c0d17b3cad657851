//! The agent that a worker runs as, together with that agent's signing key.

use crate::client::signing::{LazySigner, Signer};
use crate::client::transport::api::Api;
use crate::error::Result;

pub struct WorkerAgent {
    pub id: String,
    pub signing_key: LazySigner,
}

impl WorkerAgent {
    pub fn new(id: &str, seed: Option<String>) -> Self {
        Self {
            id: id.to_owned(),
            signing_key: LazySigner::new(seed),
        }
    }

    pub async fn signer(&self, api: &Api) -> Result<&Signer> {
        self.signing_key.get(api).await
    }
}
