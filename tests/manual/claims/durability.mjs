// The tests that run the code blocks of the pages about steps, schedules and rules.
// ../code-blocks.test.mjs describes the format.

export default {
  "docs/rules.md": [
    "Tag your tasks",
    "Limit concurrency",
    "Limit open tasks",
    "Fair queueing",
    "Limit other owners' tasks",
    "Count what tasks use",
    "Limit the request rate",
    "Cap the cost",
    "Pause during an incident",
    "Find and retry many tasks",
  ].map((heading) => [heading, "python", "tests/manual/rules.test.mjs"]),
  "docs/schedules.md": [
    "Run something every day",
    "Debounce",
    "Proactive messages",
    "Wait for an event",
    "Let a service call back",
  ].map((heading) => [heading, "python", "tests/manual/schedules.test.mjs"]),
};
