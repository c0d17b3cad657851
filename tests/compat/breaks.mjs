// What today's API intentionally lacks of the previous release's.
//
// Each key is a text that the newest entry of CHANGELOG.md must contain, such as the name of a removed option. Its list
// has the findings that this text explains. api.test.mjs prints the missing findings in a form that can be pasted here.
// In a finding, `*` stands for any text:
//
//   "`muster tasks purge`": ["command tasks purge is gone"],
//   "`Task.pause`": ["the * library has no Task*pause* any more"],

/** @type {Record<string, string[]>} */
export const BREAKS = {
  "`muster store finalize`": ["command store finalize is gone"],
  "`drills.next_release`": ["setting drills.next_release is gone"],
  "`upgrade_pending`": ["error upgrade_pending is gone"],
  "`protocol_version_blocked`": ["error protocol_version_blocked is gone"],
  "`deprecation`": ["POST /api/v1/messages* has no *deprecation* any more"],
  "`idempotency-key`": [
    "POST /api/v1/files takes no idempotency-key any more",
    "POST /api/v1/files/{id}/url takes no idempotency-key any more",
    "POST /api/v1/tasks/{id}/callbacks takes no idempotency-key any more",
    "PUT /api/v1/tasks/{id}/state takes no idempotency-key any more",
  ],
  "`tasks.require_base_price`": ["setting tasks.require_base_price is gone"],
  "`waived_disputes`": ["DELETE /api/v1/* has no *waived_disputes* any more"],
  "`channels_with_old_key`": ["PUT /api/v1/agents/{id}/public_key* has no *old_key* any more"],
  "`meta.ignored`": ["* has no meta.ignored* any more"],
  "`entries_evicted`": ["team:{team_id} send.entries_evicted is gone"],
  "`tokens_stay_valid`": ["DELETE /api/v1/* has no data.tokens_stay_valid any more"],
  "`removed_settings`": ["PATCH /api/v1/apps/{id} has no data.removed_settings* any more"],
  "`has_older_lists`": ["the Python library has no History.of(has_older_lists) any more"],
  "`locations`": ["* /api/v1/admin/agent-classes/{class}* has no *locations* any more"],
  "a schedule has no `warnings`": [
    "*schedule* has no *warnings* any more",
    "the TypeScript library has no *ScheduleView.warnings any more",
  ],
  "`StrictStop.add_cause`": [
    "the Python library has no StrictStop.add_cause any more",
    "the Python library has no StrictStop.args any more",
  ],
  "`TaskLogger`": ["the Rust library has no worker::TaskLogger any more"],
};
