//! The running total of a task that is paid by usage. The client sets a maximum (`up_to`), which is
//! stored as the task's price and placed in escrow.

use serde::{Deserialize, Serialize};

use crate::base::amount::Amount;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Charges {
    /// The amount that the worker has charged so far.
    pub charged: Amount,
    /// If this task is a retry, the amount that was charged for the earlier tasks. That amount has
    /// already been subtracted from this task's maximum.
    #[serde(rename = "earlier")]
    pub charged_before_retry: Amount,
}
