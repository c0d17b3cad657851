//! Staff tokens, the named credentials of the people who run the server.

use muster_protocol::agents::account::StoredCredential;
use muster_protocol::base::ids::WebhookId;
use muster_protocol::realtime::app::AppKey;

/// The keys that one issuer has created, directly or indirectly, and that still work.
pub struct IssuedKeys {
    pub credentials: Vec<StoredCredential>,
    pub app_keys: Vec<AppKey>,
    /// The webhooks that have outlived the credential with which they were created.
    pub webhooks: Vec<WebhookId>,
}
