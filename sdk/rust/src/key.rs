//! A function that gives the key, for keys and tokens that expire.

use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt};

use crate::error::{Error, Result};
use crate::settings::{bare, is_key};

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
        let given = (self.0)().await?;
        if !is_key(bare(&given)) {
            return Err(Error::coded(
                "unauthenticated",
                "The `key` function did not return a key or token.",
            ));
        }
        Ok(bare(&given).to_owned())
    }
}
