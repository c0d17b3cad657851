// Runs the cases of paths.json and blame.json against the TypeScript library.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { RecordedPath, targetPrefixOf } from "../typescript/dist/worker/replay/recorded-path.js";
import { keyPrefixOf, Records } from "../typescript/dist/worker/replay/records.js";
import { begin, complete, operationOf, Server } from "./server.mjs";

const casesOf = (name) => Object.entries(JSON.parse(readFileSync(new URL(name, import.meta.url), "utf8")));
const namesOf = (records) => records.map(({ name }) => name);

function withDefaults([key, fields], index) {
  const name = keyPrefixOf(key).replace(/^[^:]*:/, "");
  const defaults = { kind: "step", name, status: "completed", attempt: 1, tries: 1, revision: 1 };
  return { ...defaults, key, number: index + 1, began: index, order: index + 1, ...fields };
}

for (const [title, { records: stored, actions }] of casesOf("paths.json")) {
  test(title, () => {
    const records = new Records(stored.map(withDefaults));
    const path = new RecordedPath(records, "");
    const handlers = {
      begin(key) {
        path.begin(keyPrefixOf(key).slice(1));
        if (records.get(key)) path.reach(records.get(key));
      },
      copy: (key, exactness) => path.owe(records.get(key), new Error(), exactness === "exact"),
      go_on: (how) => path.pay(how),
      owes: (key) => assert.deepEqual([...path.owingKeys], key ? [key] : []),
      changed_input: (key, expected) => assert.equal(path.hasUnmatchedChild(targetPrefixOf(key)), expected),
      skipped: (names) => assert.deepEqual(namesOf([...path.skippedEffects()]), names),
    };
    for (const [verb, ...values] of actions) handlers[verb](...values);
  });
}

for (const [title, { actions, raises, failed, later }] of casesOf("blame.json")) {
  test(title, () => {
    const replay = new Server().claim();
    const scopes = { "": replay.root };
    const errors = {};
    function errorOf([name, ...causes]) {
      errors[name] ??= new Error(name);
      errors[name].cause = causes.length > 0 ? errorOf(causes) : undefined;
      return errors[name];
    }

    for (const [verb, key, error] of actions) {
      const [, parent, name] = key.match(/^(.*)\/(.*)#/);
      scopes[key] ??= begin(replay, scopes[parent], operationOf(name));
      if (verb === "complete") complete(replay, scopes[key], null);
      if (verb === "fail") replay.recordFailure(scopes[key], errorOf(error), { error: {} });
      if (verb !== "enter") replay.leave(scopes[key]);
    }

    const failedTry = replay.failures.prepareRetry(errorOf(raises), replay.root);
    assert.deepEqual([failedTry.failed.map(({ key }) => key), namesOf(failedTry.cleanups)], [failed, later]);
  });
}
