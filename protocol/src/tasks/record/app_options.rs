//! The task options of an app, which follow an end user's turn to the work that the turn causes.
//!
//! The options that belong to one target, such as its price and audience, stay with the turn. The
//! budget is passed on separately, by [`super::inherited_budget`].

use serde::{Deserialize, Serialize};

use super::tags::Tags;
use crate::base::amount::Amount;
use crate::base::json::{Json, is_default};

/// The fields are those of [`super::TaskRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppOptions {
    #[serde(skip_serializing_if = "is_default")]
    pub(super) tags: Tags,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) metadata: Option<Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) max_price: Option<Amount>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) priority: Option<Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) deadline_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) hard_deadline: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tries_max: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lease_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) quiet_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) review_ms: Option<i64>,
}
