//! Stores files in an S3-compatible bucket. Files are split into pieces, and each piece is a
//! separate object. Multipart uploads are not used, because an interrupted one would leave hidden
//! parts in the bucket.

mod settings;
mod transport;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use muster_actors::ports::bucket::FileBucket;
use muster_agents::connector::Connector;
use muster_platform::error::ConfigError;
use muster_protocol::base::ids::FileId;
use muster_protocol::base::json::Json;
use muster_protocol::files::bucket_mark::BucketMark;
use muster_store::{StoreError, StoreResult};
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStoreExt, RetryConfig};
use rustls::RootCertStore;

use self::transport::{RequestError, S3Transport};
use crate::config::{self, FilesConfig};

/// The retry settings of the S3 client. The library's default is to retry for three minutes. These
/// settings give up much sooner, because someone is waiting for the upload or download.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(250),
        max_backoff: Duration::from_secs(2),
        base: 3.0,
    },
    max_retries: 3,
    retry_timeout: Duration::from_secs(45),
};

pub const VERSIONING_WARNING: &str =
    "The bucket has versioning enabled, so it keeps the files that Muster deletes or erases.";
pub const VERSIONING_ADVICE: &str =
    "Suspend versioning and delete the old versions, or add a lifecycle rule that expires them.";

const MARK_OBJECT: &str = "muster-mark";

pub struct S3Bucket {
    client: AmazonS3,
    /// The text that is put in front of each object's name. It is the part of the setting
    /// `files.prefix` after the last slash. For example, if the setting is `a/b/c-`, this field is
    /// `c-`. The rest, `a/b`, goes into the S3 client's URL.
    name_prefix: String,
    keeps_deleted_objects: Arc<AtomicBool>,
    versioning_warning: Once,
}

fn unavailable_error(error: object_store::Error) -> StoreError {
    StoreError::Unavailable(match RequestError::cause_of(&error) {
        Some(cause) => cause.to_string(),
        None => format!("the bucket cannot be used: {error}"),
    })
}

/// Turns a missing object into `None`. Any other 404, such as for a missing bucket, stays an error.
fn none_if_missing<T>(result: object_store::Result<T>) -> StoreResult<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error)
            if RequestError::cause_of(&error).is_some_and(|cause| cause.is_missing_object) =>
        {
            Ok(None)
        }
        Err(error) => Err(unavailable_error(error)),
    }
}

impl S3Bucket {
    /// Returns `None` if no bucket is configured.
    pub fn new(
        files: &FilesConfig,
        roots: impl FnOnce() -> RootCertStore,
    ) -> Result<Option<Self>, ConfigError> {
        let Some(name) = &files.bucket else {
            return Ok(None);
        };

        let keeps_deleted_objects = Arc::new(AtomicBool::new(false));
        let transport = S3Transport {
            connector: Connector::new(roots()),
            keeps_deleted_objects: keeps_deleted_objects.clone(),
        };

        let client = settings::builder(name, files, &config::environment()?)?
            .with_http_connector(transport)
            .with_retry(RETRIES)
            // The payload needs no signed hash, because each piece already ends in a checksum.
            .with_unsigned_payload(true)
            .with_disable_bulk_delete(true)
            .build()
            .map_err(|error| ConfigError(format!("files.bucket: {error}")))?;

        let name_prefix = files
            .prefix
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .to_owned();

        Ok(Some(Self {
            client,
            name_prefix,
            keeps_deleted_objects,
            versioning_warning: Once::new(),
        }))
    }

    /// Returns whether one of the deletions so far has shown that the bucket keeps old versions.
    #[must_use]
    pub fn keeps_deleted_objects(&self) -> bool {
        self.keeps_deleted_objects.load(Ordering::Relaxed)
    }

    fn path(&self, name: &str) -> StoreResult<Path> {
        Path::parse(format!("{}{name}", self.name_prefix))
            .map_err(|error| StoreError::Unavailable(format!("files.prefix: {error}")))
    }

    /// Checks every permission that a node needs, by writing, reading and deleting a small object.
    pub async fn probe(&self) -> StoreResult<()> {
        let path = self.path("muster-doctor")?;
        // Test the permission to list the bucket by reading an object that does not exist yet. This
        // works because S3 answers 404 for a missing object only if the caller has that permission.
        // Otherwise S3 answers 403, and the probe fails.
        none_if_missing(self.client.get(&path).await)?;
        self.client
            .put(&path, Bytes::from_static(b"probe").into())
            .await
            .map_err(unavailable_error)?;
        let read = none_if_missing(self.client.get(&path).await).map(drop);
        none_if_missing(self.client.delete(&path).await)?;
        read
    }
}

#[async_trait]
impl FileBucket for S3Bucket {
    async fn put(&self, file: FileId, number: u64, stored: Bytes) -> StoreResult<()> {
        let path = self.path(&format!("{file}/{number}"))?;
        self.client
            .put(&path, stored.into())
            .await
            .map(drop)
            .map_err(unavailable_error)
    }

    async fn get(&self, file: FileId, number: u64) -> StoreResult<Option<Bytes>> {
        let path = self.path(&format!("{file}/{number}"))?;
        let Some(object) = none_if_missing(self.client.get(&path).await)? else {
            return Ok(None);
        };
        object.bytes().await.map(Some).map_err(unavailable_error)
    }

    async fn delete(&self, file: FileId, number: u64) -> StoreResult<()> {
        let path = self.path(&format!("{file}/{number}"))?;
        none_if_missing(self.client.delete(&path).await)?;

        if self.keeps_deleted_objects() {
            self.versioning_warning
                .call_once(|| tracing::warn!("{VERSIONING_WARNING} {VERSIONING_ADVICE}"));
        }
        Ok(())
    }

    async fn read_mark(&self) -> StoreResult<BucketMark> {
        let path = self.path(MARK_OBJECT)?;
        let Some(object) = none_if_missing(self.client.get(&path).await)? else {
            return Ok(BucketMark::default());
        };

        let content = object.bytes().await.map_err(unavailable_error)?;
        Ok(serde_json::from_slice(&content).unwrap_or_default())
    }

    async fn write_mark(&self, mark: BucketMark) -> StoreResult<()> {
        let path = self.path(MARK_OBJECT)?;
        let content = Json::from_value(&mark).as_bytes().to_vec();
        self.client
            .put(&path, content.into())
            .await
            .map(drop)
            .map_err(unavailable_error)
    }
}
