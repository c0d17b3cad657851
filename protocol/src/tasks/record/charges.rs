//! What a task with `up_to` has paid. Its payment's price is the maximum, which is held in escrow.

use serde::{Deserialize, Serialize};

use crate::base::amount::Amount;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Charges {
    pub charged: Amount,
    /// What the tasks that it continues have paid. That amount was taken off its maximum.
    pub earlier: Amount,
}
