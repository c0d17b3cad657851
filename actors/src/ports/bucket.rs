//! The interface to an object storage bucket, such as S3. Files are stored as numbered pieces. If a
//! bucket is configured, the pieces are kept in the bucket rather than in the database.

use async_trait::async_trait;
use bytes::Bytes;
use muster_protocol::base::ids::FileId;
use muster_protocol::files::bucket_mark::BucketMark;
use muster_store::StoreResult;

#[async_trait]
pub trait FileBucket: Send + Sync + 'static {
    async fn put(&self, file: FileId, number: u64, content: Bytes) -> StoreResult<()>;

    async fn get(&self, file: FileId, number: u64) -> StoreResult<Option<Bytes>>;

    /// Deletes a piece. Succeeds even if the piece does not exist.
    async fn delete(&self, file: FileId, number: u64) -> StoreResult<()>;

    /// Returns the default mark if the bucket has none.
    async fn read_mark(&self) -> StoreResult<BucketMark>;

    async fn write_mark(&self, mark: BucketMark) -> StoreResult<()>;
}
