// Parked tasks for `muster-agents check`. A task is parked in its first attempt, and a check replays it as its second.
// So `deploy` gives it old and new code, and the worker that then continues it shows whether the check was right.

const NEVER_MS = 600_000;
export const STEP_RAN = "a step ran";
export const OUTSIDE_RAN = "code outside steps ran";

export const deploy = (before, after) => [["first", before, after]];
export const step = (name, ...script) => ["step", name, [["log", STEP_RAN], ...script]];
export const approve = (id = "go", prompt = "Go?") => ["approve", prompt, id];
const stepWith = (options, ...script) => ["stepWith", options, [["log", STEP_RAN], ...script]];
const repeatable = (name, ...script) => stepWith({ name, repeatable: true }, ...script);
const NOTIFY = stepWith({ name: "notify", reversesNothing: true });
const write = (text) => ["write", text];
const call = (...script) => ["call", "script", script];

/** `finds` is the verdict, reason and step. `ends` is the task's error, or "never" if it waits for a time. */
export const CHECK_CASES = {
  "the same code": {
    script: [
      ["log", OUTSIDE_RAN],
      ["history"],
      ["state"],
      write("Hi. "),
      step("a", write("A")),
      write("é"),
      approve(),
      step("b"),
    ],
    finds: ["ok"],
  },
  "parallel steps that write": {
    script: [["all", [step("a", ["pause", 20], write("A"))], [step("b", write("B"))]], write("C"), approve()],
    finds: ["ok"],
  },
  "a branch that works outside its steps": {
    script: deploy([["all", [approve()], [step("a")]]], [["all", [approve()], [["pause", 50], step("a")]]]),
    finds: ["ok"],
  },
  "a caught error": { script: [["try", [step("a", write("half"), ["throw", "no"])]], approve()], finds: ["ok"] },
  "a loop without ids": { script: [step("looped"), step("looped"), approve()], finds: ["ok"] },
  "steering messages": { script: [step("a"), ["pending"], approve()], finds: ["ok"] },
  "a finished child, and an open one": { script: [call(write("x")), call(["ask", "Well?"])], finds: ["ok"] },
  "a started child": { script: [step("a", ["start", [["value", 1]]]), approve()], finds: ["ok"] },
  "a map": {
    script: [["map", [[["value", 1]], [["ask", "Well?"]], [["value", 3]]], 1, [step("each")]]],
    finds: ["ok"],
  },
  "a race that is over": {
    script: [["race", ["a", [step("a")]], ["b", [["sleep", NEVER_MS]]]], approve()],
    finds: ["ok"],
  },
  "a step in its backoff": {
    script: [stepWith({ name: "a", retries: 1, backoffMs: NEVER_MS, timeoutMs: NEVER_MS }, ["throw", "no"])],
    finds: ["ok"],
    ends: "never",
  },
  "a failed step": { script: [step("a"), step("b", ["retry", NEVER_MS])], finds: ["ok"], ends: "never" },
  "no records": { script: [["retry", NEVER_MS]], finds: ["ok"], ends: "never" },
  "a step with its former name": {
    script: deploy([step("a"), approve()], [stepWith({ name: "b", formerly: "a" }), approve()]),
    finds: ["ok"],
  },
  "a step that is declared as added": {
    script: deploy([write("Hi"), approve()], [step("added"), write("Hi"), ["sleep", 1], approve()]),
    finds: ["ok"],
  },
  "a new step beside a question": { script: deploy([approve()], [["all", [approve()], [step("a")]]]), finds: ["ok"] },

  "a renamed step": {
    script: deploy([step("a"), approve()], [step("b"), approve()]),
    finds: ["diverges", "strict_stop", "a"],
    ends: "strict_stop",
  },
  "a renamed step around a question": {
    script: deploy([repeatable("a", approve())], [step("b")]),
    finds: ["diverges", "strict_stop", "a"],
    ends: "strict_stop",
  },
  "a removed step": {
    script: deploy([step("a"), approve()], [approve()]),
    finds: ["diverges", "strict_stop", "a"],
    ends: "strict_stop",
  },
  "another question under an id": {
    script: deploy([approve()], [approve("go", "Pay?")]),
    finds: ["diverges", "replay_diverged", "go"],
    ends: "replay_diverged",
  },
  "a question in front": {
    script: deploy([approve()], [approve("first"), approve()]),
    finds: ["ok"],
  },
  "a child in front": {
    script: deploy([approve()], [call(["sleep", NEVER_MS]), approve()]),
    finds: ["ok"],
    ends: "never",
  },
  "an error": { script: deploy([approve()], [["fatal", "no"]]), finds: ["diverges", "raises", "go"], ends: "Fatal" },
  "an early end": { script: deploy([step("a"), approve()], [step("a")]), finds: ["ok"] },
  "other text": {
    script: deploy([write("Yes"), approve()], [write("No!"), approve()]),
    finds: ["diverges", "replay_diverged", "go"],
    ends: "replay_diverged",
  },
  "text that moves behind a question": {
    script: deploy([write("Hi"), step("a", write("A")), approve()], [step("a"), approve(), write("Hi")]),
    finds: ["diverges", "replay_diverged", "go"],
    ends: "replay_diverged",
  },

  "a question inside a step": {
    script: [repeatable("a", write("A"), approve())],
    finds: ["unchecked", "unfinished_step", "a"],
  },
  "an open race": {
    script: [["race", ["a", [["log", STEP_RAN], approve()]], ["b", [["sleep", NEVER_MS]]]]],
    finds: ["unchecked", "unfinished_step", "a, b"],
  },
  "a cleanup after a failed step": {
    script: [["rethrow", [step("a", ["retry", NEVER_MS])], [NOTIFY]]],
    finds: ["ok"],
    ends: "never",
  },
  "a sleep after a failed step": {
    script: [["rethrow", [step("a", ["retry", NEVER_MS])], [["sleep", 1], NOTIFY]]],
    finds: ["unchecked", "unfinished_step", "a"],
    ends: "never",
  },
  "a retry after the last step": {
    script: [step("a"), ["retry", NEVER_MS]],
    finds: ["unchecked", "raises"],
    ends: "never",
  },
};

/** As the libraries without records wrote it, for a task whose sleep is over. */
export const CHECKPOINT = {
  entries: { "/step:a#1": { value: null, order: 1 }, "/sleep#1": { until: 1 } },
  marks: { "": "/sleep#1" },
};
export const CHECKPOINT_CASES = {
  "a checkpoint": { script: [step("a"), ["sleep", NEVER_MS], step("b")], finds: ["ok"] },
  "a checkpoint with a renamed step": {
    script: [step("b"), ["sleep", NEVER_MS]],
    finds: ["diverges", "strict_stop", "a"],
    ends: "strict_stop",
  },
};
