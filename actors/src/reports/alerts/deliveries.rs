//! Alerts the accounts whose webhooks are behind or have outlived their credentials, or whose
//! webhooks or durable groups have lost something.

use std::collections::HashMap;

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::reports::alerts::{AlertKind, AlertSeverity, AlertSubject};
use muster_store::StoreResult;

use super::{AGENTS_MAX, Alerts, DAY_MS, MINUTE_MS};

/// A webhook is behind once its events have waited for this long.
const WEBHOOK_BEHIND_MS: i64 = 10 * MINUTE_MS;

impl Alerts {
    /// Raises and clears the alerts about webhooks and durable groups. An alert about a loss lasts
    /// for a day.
    pub(super) async fn check_deliveries(&self) -> StoreResult<()> {
        let now = self.context.environment.now();
        let late_before = now.plus_ms(-WEBHOOK_BEHIND_MS);
        let lost_since = now.plus_ms(-DAY_MS);
        let troubled = self
            .context
            .store
            .troubled_accounts(late_before, lost_since, now, AGENTS_MAX)
            .await?;

        let app_owners = troubled
            .with_lost_group_messages
            .into_iter()
            .map(CredentialOwner::User)
            .collect();
        for (kind, severity, accounts) in [
            (
                AlertKind::WebhookBehind,
                AlertSeverity::Warning,
                troubled.with_late_webhooks,
            ),
            (
                AlertKind::WebhookEventsLost,
                AlertSeverity::Error,
                troubled.with_lost_events,
            ),
            (
                AlertKind::WebhookMakerExpired,
                AlertSeverity::Warning,
                troubled.with_expired_webhook_makers,
            ),
            (
                AlertKind::GroupMessagesLost,
                AlertSeverity::Error,
                app_owners,
            ),
        ] {
            self.replace_for_accounts(kind, severity, accounts).await;
        }
        Ok(())
    }

    /// Gives these accounts an alert, and clears the alerts of this kind for all other accounts.
    async fn replace_for_accounts(
        &self,
        kind: AlertKind,
        severity: AlertSeverity,
        accounts: Vec<CredentialOwner>,
    ) {
        let mut severities = HashMap::new();
        let active = self.state.lock().active.subjects(kind);
        for subject in active {
            severities.insert(subject, None);
        }
        for account in accounts {
            let subject = match account {
                CredentialOwner::Agent(agent) => AlertSubject::Agent(agent),
                CredentialOwner::User(user) => AlertSubject::Owner(Some(user)),
            };
            severities.insert(subject, Some(severity));
        }

        for (subject, severity) in severities {
            match subject.agent() {
                Some(agent) => self.update_agent_alert(agent, kind, severity).await,
                None => self.update_system_alert(&subject, kind, severity),
            }
        }
    }
}
