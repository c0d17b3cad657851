//! What somebody sees of a child task who takes part only in its parent.

use crate::base::json::Json;
use crate::tasks::record::Task;
use crate::tasks::record::payment::Payment;
use crate::tasks::record::tags::Tags;

/// Returns the child without what its client has put into it.
#[must_use]
pub fn outline_of_child(child: Task) -> Task {
    let Task {
        id,
        status,
        client,
        client_owner,
        provider,
        capability,
        input: _,
        input_omitted: _,
        output,
        error,
        max_price: _,
        external_client,
        metadata: _,
        claims,
        tags: _,
        hiring,
        payment: _,
        created_at,
        updated_at,
        ended_at,
        progress,
        queue,
    } = child;

    Task {
        id,
        status,
        client,
        client_owner,
        provider,
        capability,
        input: Json::null(),
        input_omitted: true,
        output,
        error,
        max_price: None,
        external_client,
        metadata: None,
        claims,
        tags: Tags::default(),
        hiring,
        payment: Payment::default(),
        created_at,
        updated_at,
        ended_at,
        progress,
        queue,
    }
}
