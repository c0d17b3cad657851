//! Escalations, with which a member reports a problem to the team's owner. Each escalation is added
//! to the team's log. A repeated idempotency key adds nothing.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::entry_bodies::EscalationBody;
use super::{
    EscalationRequest, IDEMPOTENCY_KEYS_MAX, TeamChange, TeamEntryKind, TeamEvent, check_size,
    check_text, key_hash,
};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::{KEY_RETENTION_MS, short_hash};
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
    fn is_retained(&self, now: Timestamp) -> bool {
        now < self.at.plus_ms(KEY_RETENTION_MS)
    }

    pub(super) fn matches(&self, key: u64, now: Timestamp) -> bool {
        self.key == key && self.is_retained(now)
    }
}

impl TeamChange {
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

        let body = EscalationBody {
            reason: &request.reason,
            severity: request.severity,
            details: request.details.as_ref(),
        };
        let keys = &mut self.team.escalation_keys;
        keys.retain(|stored| stored.is_retained(now));
        if let Some(key) = &request.key {
            let key = key_hash(by, key);
            let fingerprint = short_hash(&[Json::from_value(&body).as_bytes()]);
            if let Some(first) = keys.iter().find(|stored| stored.key == key) {
                if first.fingerprint != fingerprint {
                    return Err(Refusal::field(
                        ErrorCode::IdempotencyMismatch,
                        "key",
                        "is already in use for a different escalation. Use a new idempotency key for each escalation",
                    ));
                }
                return Ok(Json::from_value(
                    &json!({ "id": first.id, "inserted_at": first.at, "duplicate": true }),
                ));
            }

            if keys.len() >= IDEMPOTENCY_KEYS_MAX {
                let message = format!(
                    "a team can use at most {IDEMPOTENCY_KEYS_MAX} idempotency keys per day for escalations. \
                     Retry later, or omit `key`"
                );
                return Err(Refusal::with_message(ErrorCode::LimitReached, message));
            }

            keys.push(EscalationKey {
                key,
                fingerprint,
                id,
                at: now,
            });
        }

        self.log_and_publish(
            id,
            TeamEntryKind::Escalation,
            by,
            TeamEvent::Escalated,
            now,
            &body,
        );
        Ok(Json::from_value(&json!({ "id": id, "inserted_at": now })))
    }
}
