//! Release 0.1.0 gave a webhook the expiry time of the credential that created it, in `ends_at`.
//! This removes that time. A webhook whose time has passed stays off, as a disabled webhook.

use muster_platform::system_clock;

use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Sql, Value, values};

pub const REWRITE: Rewrite = Rewrite {
    rows: "webhooks WHERE ends_at > 0",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "webhooks", "ends_at > 0", after).await?;
    let update = "UPDATE webhooks SET ends_at = NULL,
            disabled_at = coalesce(disabled_at, CASE WHEN ends_at <= ?2 THEN ends_at END)
        WHERE id = ANY(?1)";
    let parameters = values![Value::Ids(ids.clone()), system_clock::uncorrected_time()];
    sql.execute(update, &parameters).await?;
    Ok(Batch::of_ids(&ids))
}
