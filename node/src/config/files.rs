//! Settings for saving the contents of files in an S3-compatible bucket.

use serde::{Deserialize, Serialize};

/// `[files]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FilesConfig {
    /// The name of an S3-compatible bucket in which to save new files. The node reads the
    /// credentials from `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, or uses a workload
    /// identity.
    pub bucket: Option<String>,
    /// The URL of the storage service, such as `https://s3.example`. If this is not set, the node
    /// uses `AWS_ENDPOINT_URL_S3`, then `AWS_ENDPOINT_URL`, then Amazon S3.
    pub endpoint: Option<String>,
    /// The bucket's region. If this is empty, the node uses `AWS_REGION`, then
    /// `AWS_DEFAULT_REGION`, then `us-east-1`.
    pub region: String,
    /// Whether to put the bucket's name in the host name of each URL instead of in the path. By
    /// default, the node does this only for Amazon S3.
    pub virtual_hosted: Option<bool>,
    /// A prefix for the names of all objects that Muster creates, such as `muster/`.
    pub prefix: String,
}
