//! Wraps the user's function that returns the current key, for keys and tokens that expire.

use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt};

use crate::error::{Error, Result};
use crate::settings::{is_key, unquoted};

#[derive(Clone)]
pub struct KeyFn(Arc<dyn Fn() -> BoxFuture<'static, Result<String>> + Send + Sync>);

impl KeyFn {
    pub fn new<F>(key: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String>> + Send + 'static,
    {
        Self(Arc::new(move || key().boxed()))
    }

    pub async fn call(&self) -> Result<String> {
        let key = (self.0)().await?;
        if !is_key(unquoted(&key)) {
            return Err(Error::coded(
                "unauthenticated",
                "The `key` function did not return a key or token.",
            ));
        }
        Ok(unquoted(&key).to_owned())
    }
}
