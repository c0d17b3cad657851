//! Records that an operation was rejected before it could do its work, such as a call that the buyer
//! cannot afford. The cause may pass. A replay must still get the same error, because the handler
//! may have done something else instead.

use super::operation::Operation;
use crate::error::Error;
use crate::worker::replay::records::{RecordStatus, RejectedRequest};

/// Records the rejection as the operation's failure, and returns the error for the handler.
pub fn record_rejection(operation: &Operation, error: Error, request: RejectedRequest) -> Error {
    let Operation { attempt, key, .. } = operation;
    if let Err(ended) = attempt.check_running() {
        return ended;
    }

    let replay = &mut attempt.state.lock().replay;
    replay.record_failure(key, &error, false);
    replay.records.change(key).state.rejected = Some(request);
    error
}

/// Returns the rejected request if the handler caught the rejection in an earlier attempt. After
/// any other rejection, the operation asks the server again.
pub fn caught_rejection(operation: &Operation) -> Option<RejectedRequest> {
    if operation.earlier != Some(RecordStatus::Caught) {
        return None;
    }
    operation.read(|record| record.state.rejected.clone())?
}
