//! Escalations, with which a member reports a problem to the team's owner. Each escalation is added
//! to the team's log. A repeated idempotency key adds nothing.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::entry_bodies::Escalated;
use super::{
    Change, EntryKind, EscalationRequest, KEYS_MAX, TeamEvent, check_size, check_text, key_hash,
};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::{KEPT_MS, short_hash};
use crate::base::ids::{AgentId, EntryId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::Limits;

/// Records the idempotency key of an escalation for one day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EscalationKey {
    key: u64,
    /// The hash of the request.
    fingerprint: u64,
    id: EntryId,
    at: Timestamp,
}

impl EscalationKey {
    fn is_kept(&self, now: Timestamp) -> bool {
        now < self.at.plus_ms(KEPT_MS)
    }

    pub(super) fn matches(&self, key: u64, now: Timestamp) -> bool {
        self.key == key && self.is_kept(now)
    }
}

impl Change {
    pub(super) fn escalate(
        &mut self,
        by: AgentId,
        id: EntryId,
        request: &EscalationRequest,
        now: Timestamp,
        limits: &Limits,
    ) -> Result<Json, Refusal> {
        check_text(&request.reason, "reason", limit!(limits, note_chars_max))?;
        if let Some(details) = &request.details {
            check_size(details, "details", limits)?;
        }

        let body = Escalated {
            reason: &request.reason,
            severity: request.severity,
            details: request.details.as_ref(),
        };
        let keys = &mut self.team.escalation_keys;
        keys.retain(|stored| stored.is_kept(now));
        if let Some(key) = &request.key {
            let key = key_hash(by, key);
            let fingerprint = short_hash(&[Json::of(&body).as_bytes()]);
            if let Some(first) = keys.iter().find(|stored| stored.key == key) {
                if first.fingerprint != fingerprint {
                    return Err(Refusal::field(
                        ErrorCode::IdempotencyMismatch,
                        "key",
                        "is already in use for a different escalation. Use a new idempotency key for each escalation",
                    ));
                }
                return Ok(Json::of(
                    &json!({ "id": first.id, "inserted_at": first.at, "duplicate": true }),
                ));
            }

            if keys.len() >= KEYS_MAX {
                let message = format!(
                    "a team can use at most {KEYS_MAX} idempotency keys per day for escalations. \
                     Retry later, or omit `key`"
                );
                return Err(Refusal::saying(ErrorCode::LimitReached, message));
            }

            keys.push(EscalationKey {
                key,
                fingerprint,
                id,
                at: now,
            });
        }

        self.keep(
            id,
            EntryKind::Escalation,
            by,
            TeamEvent::Escalated,
            now,
            &body,
        );
        Ok(Json::of(&json!({ "id": id, "inserted_at": now })))
    }
}
