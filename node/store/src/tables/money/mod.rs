//! The ledger and payment channels. Other modules, such as `tasks`, post ledger entries within
//! their own transactions.

pub(crate) mod ledger;
pub(crate) mod payment_channels;
pub(crate) mod stranded;
