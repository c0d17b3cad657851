//! Defines [`Client`] and its constructors. Other modules add the methods for tasks, files, agents
//! and so on.

use std::sync::Arc;

use super::signing::LazySigner;
use super::transport::api::Api;
use crate::error::Result;
use crate::key::KeyFn;
use crate::settings;

const KEY_NAME: &str = "MUSTER_CLIENT_KEY";

/// Submits tasks and reads their results. The client retries requests while the server is
/// unavailable. Errors from the server have a [code](crate::Error::code).
#[derive(Clone)]
pub struct Client {
    pub(super) api: Arc<Api>,
    pub(super) signer: Arc<LazySigner>,
}

impl Client {
    /// Creates a client that uses an agent key or an end-user token.
    pub fn new(url: &str, key: &str) -> Result<Self> {
        Ok(Self {
            api: Api::new(url, key, KEY_NAME)?,
            signer: Arc::default(),
        })
    }

    /// Creates a client that authenticates with an expiring token. `key` is a function that returns
    /// the token. The client calls `key` for each request and stream, and calls it again if the
    /// server rejects the token.
    pub fn with_key_fn<F>(url: &str, key: impl Fn() -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<String>> + Send + 'static,
    {
        Ok(Self {
            api: Api::with_key_fn(url, KeyFn::new(key))?,
            signer: Arc::default(),
        })
    }

    /// Sets the Ed25519 seed for messages whose protocol version requires a signature. The default is
    /// `MUSTER_SIGNING_KEY` from the environment or from `./.env`.
    #[must_use]
    pub fn signing_key(self, seed: &str) -> Self {
        Self {
            signer: Arc::new(LazySigner::new(Some(seed.to_owned()))),
            ..self
        }
    }

    /// Creates a client from `MUSTER_URL` and `MUSTER_CLIENT_KEY`, which are read from the
    /// environment or from `./.env`.
    ///
    /// If `MUSTER_CLIENT_KEY` is not set, the client uses `MUSTER_KEY`.
    pub fn from_env() -> Result<Self> {
        Self::new(&settings::url()?, &settings::key(KEY_NAME)?)
    }
}
