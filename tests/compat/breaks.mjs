// What today's API intentionally lacks of the previous release's.
//
// Each key is a text that the newest entry of CHANGELOG.md must contain, such as the name of a removed option. Its list
// has the findings that this text explains. api.test.mjs prints the missing findings in a form that can be pasted here.
// In a finding, `*` stands for any text:
//
//   "`muster tasks purge`": ["command tasks purge is gone"],
//   "`Task.pause`": ["the * library has no Task*pause* any more"],

/** @type {Record<string, string[]>} */
export const BREAKS = {};
