//! Lists the risky settings about which both the startup log and `muster doctor` warn.

use muster_actors::context::settings::Acknowledge;

use super::{Config, WhoHosts};

const DAY_MS: u64 = 86_400_000;

/// A warning about a valid, but risky setting.
pub struct SettingRisk {
    /// The check under which `muster doctor` lists the warning.
    pub check: &'static str,
    pub detail: &'static str,
    pub advice: &'static str,
    applies: fn(&Config) -> bool,
}

const RISKS: &[SettingRisk] = &[
    SettingRisk {
        check: "store",
        detail: "PostgreSQL's certificate is not verified, so another machine could pose as the database.",
        advice: "Add sslmode=verify-full to store.url, or set store.tls_ca.",
        applies: Config::has_unverified_database,
    },
    SettingRisk {
        check: "hosts",
        detail: "Anybody who can reach this node can claim the name of a hosted class, and receive its clients' messages.",
        advice: "Set agents.hosts = owned, or accounts.open_registration = false.",
        applies: |config| {
            config.agents.hosts == WhoHosts::Everybody && config.allows_remote_registration()
        },
    },
    SettingRisk {
        check: "drills",
        detail: "Drills are enabled on a node that other machines can reach. A drill can move the clock, which deletes data early.",
        advice: "Unless this is a test environment, set drills.enabled = false.",
        applies: |config| config.drills.enabled && config.is_reachable_remotely(),
    },
    SettingRisk {
        check: "streams",
        detail: "stream.ack is memory, so a crash can lose chunks that the node has acknowledged.",
        advice: "If every task's output must be complete, set stream.ack = durable.",
        applies: |config| config.stream.acknowledge == Acknowledge::Memory,
    },
    SettingRisk {
        check: "retention",
        detail: "tasks.retention_ms is under a day, so a task's idempotency key can be forgotten before its 24 hours are over. \
                 A request that is repeated after that creates a second task.",
        advice: "If clients may repeat a request that late, set tasks.retention_ms to at least 1d.",
        applies: |config| (1..DAY_MS).contains(&config.tasks.retention_ms),
    },
    SettingRisk {
        check: "retention",
        detail: "The limits leave teams almost no room for messages, knowledge and votes.",
        advice: "Set limits.team_entries_max above 0, and limits.team_entries_bytes_max to at least 1MiB.",
        applies: |config| {
            config.limits.team_entries_max == 0 || config.limits.team_entries_bytes_max < 1 << 20
        },
    },
];

impl Config {
    #[must_use]
    pub fn risks(&self) -> Vec<&'static SettingRisk> {
        RISKS.iter().filter(|risk| (risk.applies)(self)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_hosting_and_drills_are_risks_only_on_a_reachable_node() {
        let checks = |config: &Config| -> Vec<&str> {
            config.risks().iter().map(|risk| risk.check).collect()
        };
        let mut config = Config::default();
        config.accounts.open_registration = true;
        config.agents.hosts = WhoHosts::Everybody;
        config.drills.enabled = true;
        assert!(checks(&config).is_empty());

        config.http.listen = "0.0.0.0:4000".into();
        assert_eq!(checks(&config), ["hosts", "drills"]);

        config.accounts.open_registration = false;
        assert_eq!(checks(&config), ["drills"]);
    }
}
