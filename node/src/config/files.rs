//! Where the bytes of files are kept.

use serde::{Deserialize, Serialize};

/// `[files]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FilesConfig {
    /// The name of an S3-compatible bucket for new files, in place of the store. Its credentials come from
    /// `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, or from a workload identity.
    pub bucket: Option<String>,
    /// The address of the bucket's service, such as `https://s3.example`. The default is `AWS_ENDPOINT_URL_S3`, then
    /// `AWS_ENDPOINT_URL`, then Amazon S3.
    pub endpoint: Option<String>,
    /// The bucket's region. If this is empty, the node uses `AWS_REGION`, then `AWS_DEFAULT_REGION`, then `us-east-1`.
    pub region: String,
    /// Whether the bucket's name goes before the endpoint's host name instead of into the path. By default, it does so
    /// only on Amazon S3.
    pub virtual_hosted: Option<bool>,
    /// What the names of Muster's objects begin with, such as `muster/`.
    pub prefix: String,
}
