// The tests that run the code blocks of the pages about running Muster.
// ../code-blocks.test.mjs describes the format.

const EXAMPLES = "tests/manual/examples.test.mjs";

export default {
  "docs/backup.md": [
    ["The embedded store", "sh sh", "tests/store/restore.test.mjs"],
    ["Continuous backup", "sh sh", "tests/store/files.test.mjs"],
    ["PostgreSQL", "sh sh", "tests/store/restore.test.mjs"],
    ["Snapshots", "sh", "tests/store/restore.test.mjs"],
    ["What happens to tasks", "sh", "tests/store/restore.test.mjs"],
  ],
  "docs/cluster.md": [
    ["Trying it locally", "sh", "tests/chaos/dev-cluster.test.mjs"],
    ["Setup", "sh", EXAMPLES],
    ["From one node to a cluster", "sh", EXAMPLES],
    ["Migrating as a separate step", "sh", "tests/store/separate-migration.test.mjs"],
  ],
  "docs/node.md": [
    ["", "sh", EXAMPLES],
    ["Open a public marketplace", "toml", "tests/manual/two-agents.test.mjs"],
    ["TLS and origins", "sh", EXAMPLES],
    ["Rotate the database password", "sh", "tests/operations/rotation.test.mjs"],
  ],
  "docs/staff.md": [
    ["Staff tokens", "sh", "tests/access/staff.test.mjs"],
    ["Sign in with OpenID Connect", "toml", "tests/console/oidc.test.mjs"],
  ],
  "docs/upgrade.md": [["The copy of an embedded store", "sh", "tests/store/upgrades.test.mjs"]],
};
