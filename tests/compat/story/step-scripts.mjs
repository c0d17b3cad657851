// Handlers that together write step records of every kind and status. tests/libraries/lib/script.mjs says what their
// instructions mean. An archive has its own copy of each case, so a change here affects only later recordings.

import { DAY_MS } from "../../harness/time.mjs";

/** Longer than the earlier parts of the story move the clock. */
export const WAIT_MS = DAY_MS;
export const CALLBACK = {
  body: '{"paid": true}',
  headers: { "content-type": "application/json", "x-signature": "s1" },
};

const value = (result) => ["value", result];
const note = (text) => ["note", text];
/** A step that prints its name whenever its function runs. */
const step = (name, ...script) => ["step", name, [note(name), ...script]];
const stepWith = (options, ...script) => ["stepWith", options, [note(options.name), ...script]];
const caught = (instruction) => ["try", [instruction]];
/** Runs only with the release's library, because today's worker finds the case's marker file. */
const inRelease = (name, instruction) => ["once", name, [instruction]];
/** Waits for the event that only today's node gets. */
const GO = ["receive", "go"];
const PAY = step("pay", value(40));

/** Operations that end under the release, each with its result if it has one. */
const FINISHED = [
  [step("write", ["write", "In a step. "], ["log", "A log line"], value({ text: "é😀" })), { text: "é😀" }],
  [step("outer", step("inner", value(1)), value(2)), [1, 2]],
  [step("nothing")],
  [step("deep", ["deep", 45]), JSON.parse(`${"[".repeat(45)}0${"]".repeat(45)}`)],
  [stepWith({ name: "named", id: "order-7" }, value(7)), 7],
  [
    ["all", ...["a", "b"].map((id) => [["stepOf", "parallel", [note(id), value(id)]]])],
    ["a", "b"],
  ],
  [step("meter", ["acquire", { requests: 1 }], ["use", { tokens: 10 }])],
  [["use", { tokens: 5 }]],
  [caught(step("declined", ["throw", "card declined"])), "card declined"],
  [caught(stepWith({ name: "exhausted", retries: 1, backoffMs: 1 }, ["throw", "still down"])), "still down"],
  [["message"], "Hurry"],
  [["approve", "Refund 40 EUR?", "refund"], true],
  [["ask", "Which city? é😀"], "Lisbon"],
  [["call", "script", [note("child"), value("found")]], "found"],
  [caught(["call", "script", [PAY, ["fatal", "not found"]]]), "not found"],
  [
    [
      "map",
      [
        [note("child"), value(1)],
        [PAY, ["fatal", "bad page"]],
      ],
      1,
    ],
    [1, "bad page"],
  ],
  [["sleep", 1]],
  [["receive", "early"], "came early"],
  [["receive", "never", 1, "timed out"], "timed out"],
  [
    ["race", ["slow", [["sleep", WAIT_MS]]], ["quick", [step("quick", value(3))]]],
    ["quick", 3],
  ],
  [["handOn", "upload", "Uploaded in attempt"], ["Uploaded in attempt <n>"]],
];

/** A case that runs all of `FINISHED` and then `last`. */
const afterFinished = (last, result) => ({
  script: [["write", "Before. "], ...FINISHED.map(([instruction]) => instruction), last, ["write", "After."]],
  message: "Hurry",
  events: { early: "came early" },
  answers: [true, "Lisbon"],
  output: [...FINISHED.flatMap(([, ...results]) => results), result],
  text: "Before. In a step. After.",
});

/**
 * Under the release, a task is submitted with `terms`, and gets its steering `message`, `events` and `answers`. It is
 * then parked with `waitingFor` (at the operation `waitsAt`) and perhaps cancelled, or else it fails.
 *
 * Today it is retried (`from` a step) if it has ended, and gets its `answer`, its callback and the event `go`. It must
 * end with `output`, `text` and `usage`. Only the steps in `runs` may run, and only `newRecords` records are added.
 */
export const CASES = {
  parked: {
    ...afterFinished(GO, "went"),
    waitingFor: ["event"],
    waitsAt: "go",
    // The five tokens outside a step count again in today's attempt.
    usage: { requests: "1", tokens: "20" },
  },
  failed: {
    ...afterFinished(step("ship", ["key"], inRelease("failed", ["fatal", "no van"]), value("shipped")), "shipped"),
    runs: ["ship"],
    usage: { tokens: "5" },
  },
  cleanup: {
    script: [PAY, ["rethrow", [step("ship", inRelease("cleanup", ["fatal", "no van"]))], [step("undo")]]],
    from: "ship",
    // A retry does not get the steps after its `from`.
    dropped: "undo",
    runs: ["ship"],
    output: 40,
  },
  cancelled: {
    script: [PAY, ["call", "script", [PAY, GO]]],
    waitingFor: ["tasks"],
    isCancelled: true,
    output: [40, [40, "went"]],
  },
  insideStep: {
    script: [step("outer", ["key"], PAY, ["ask", "Which city?"])],
    waitingFor: ["input"],
    answer: "Porto",
    runs: ["outer"],
    output: [40, "Porto"],
  },
  race: {
    script: [["race", ["person", [["ask", "Which city?"]]], ["event", [PAY, GO]], ["time", [["sleep", 5 * WAIT_MS]]]]],
    waitingFor: ["event", "input", "time"],
    output: ["event", [40, "went"]],
  },
  map: {
    script: [["map", [[PAY], [PAY, GO], [value(3)]], 1]],
    waitingFor: ["tasks"],
    output: [40, [40, "went"], 3],
    newRecords: 1,
  },
  timeouts: {
    script: [
      [
        "all",
        [
          stepWith(
            { name: "flaky", retries: 1, backoffMs: WAIT_MS },
            inRelease("timeouts", ["throw", "busy"]),
            value(1),
          ),
        ],
        [["receive", "never", WAIT_MS, "timed out"]],
        [["ask", "Which city?", "Faro", WAIT_MS]],
      ],
    ],
    waitingFor: ["event", "input", "time"],
    runs: ["flaky"],
    output: [1, "timed out", "Faro"],
  },
  callback: {
    script: [
      ["url", "paid"],
      ["callback", "paid"],
    ],
    waitingFor: ["event"],
    output: [[...Buffer.from(CALLBACK.body)], "s1", { paid: true }],
  },
  budget: {
    script: [step("spend", ["use", { cost: 1 }]), PAY],
    terms: { budget: { cost: 1 }, if_spent: "ask" },
    waitingFor: ["budget", "input", "time"],
    answer: true,
    runs: ["pay"],
    newRecords: 1,
    output: 40,
    usage: { cost: "1" },
  },
};

/** The first turn of a conversation, whose state `backgroundTurn` reads. */
export const FIRST_TURN = [["keep", 7]];

/** A turn that leaves work for later. Then it is parked, or it fails if it has the name of a marker. */
export const backgroundTurn = (marker) => [
  ["state"],
  ["start", [PAY, GO]],
  ["file", "report", "Written in attempt"],
  ["schedule", "reminder", "Remind them", { afterMs: 30 * DAY_MS }],
  ["schedules"],
  ["deleteSchedule", "reminder"],
  ["setTitle", "Set by the handler"],
  ["receive", "started"],
  ...(marker ? [["step", "ship", [inRelease(marker, ["fatal", "no van"])]]] : [["post", "Tell them", [["state"]]], GO]),
  ["keep", 8],
];
