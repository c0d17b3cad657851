// How agents of every library find, message, hire and pay each other.
//
// Each library has one program for these cases: `fleet.py JSON`, `fleet.mjs JSON` and `test_library fleet JSON`. The
// library reads MUSTER_URL, MUSTER_KEY, MUSTER_CLIENT_KEY and MUSTER_SIGNING_KEY from the environment. The program prints
// only lines of JSON on stdout, unbuffered. Keys are in snake case in every language, and amounts are decimal strings.
// A trailing argument with `?` may be missing. A FAILURE is `{error: message, no_deal: whether the error is NoDeal}`.
//
// With `{handlers: [HANDLER]}` it is a worker with a drain timeout of 1 s, whose library logs "Serving". If it cannot
// start, it prints the error on stderr and exits with a code other than 0. A HANDLER is
// `{task: name, price?, floor?, handoffs?, disputes?, slots?, script?}` or `{on: type, peers?, slots?, script?}`, with 10 slots by default.
// It runs its own `script`, or else the task's `input.script`, or else an empty one, and returns the script's result.
// A `task` may also have `metered`, and a `deal_lifetime` in seconds.
// The HANDLER `{unregister: name}` instead removes the handler of an earlier deployment.
//
// A script is a list of instructions, and its result is that of its LAST instruction (null if that has none):
//
//   ["value", json]                 The value.
//   ["list", ...instructions]       Runs them in order, and gives the list of their results, nulls included.
//   ["all", ...scripts]             Runs them as parallel branches, and gives the list of their results.
//   ["first", script, script]       Only in Rust: the result of the script that ends first. The other is dropped.
//   ["try", script]                 The script's result, or its FAILURE. It must not catch parking or cancellation.
//   ["step", name, script]          task.step, with the name as its key.
//   ["note", json]                  Prints `{task: task.id, note: json}`, also in a replay.
//   ["facts"]                       Gives and notes `{input, text, options, client, price, up_to, sender, message_id}` of
//                                   the task, each null if it has none.
//   ["pick", field, {value: script}]  Runs the script under the text of `task.input[field]`, a string or an integer.
//   ["gate", name]                  Looks every 20 ms until the file `name` exists in the working directory. It is work
//                                   that the library knows nothing of, so the task keeps its slot. An abort ends it.
//   ["fatal", text]                 Raises Fatal.
//   ["write", text]  ["part", part] task.write and task.part.
//   ["receive", name]               The body of task.receive.
//   ["approve", prompt, to]         The result of task.approve.
//   ["discover", capability, FILTERS]     task.discover, as a list of `{id, capability}`.
//   ["negotiate", TARGET, {offer, limit?, capability?, timeout?}]   `{agreement_id, provider_agent_id, capability, amount}`.
//                                   The timeout is in seconds.
//   ["call", TARGET, input, {capability?, price?, up_to?, agreement_id?, stream?, key?}?]   The result of task.call.
//   ["map", id, input, capability]  The result of task.map with that one input.
//   ["send", TARGET, type, payload] The message's id.
//   ["publish", channel, data]      task.publish.
//   ["send_to_peer", peer, data]    task.send_to_peer.
//   ["peers", channel]              task.peers, as a list of `{id, metadata}`.
//   ["reply"]                       Sends `{got: input.data, sender, metadata: the peer's}` to task.peer.
//   ["vote", team, question, options, seconds]   The winner, or null.
//   ["charge", amount]              task.charge.
//   ["refund", id, amount?, key?]   The amount that task.refund has returned.
//   ["dispute", id, reason]  ["withdraw_dispute", id]   The status of the dispute.
//   ["accept", id]                  task.accept.
//
// FILTERS are `{online?, status?, min_price?, max_price?, min_reputation?, sort_by?, limit?}`. A TARGET is a string,
// which is passed as it is (a capability, an id or a DID), or a "discover" instruction, which stands for the library's own
// record of its first result, or a "negotiate" instruction, which stands for the library's Deal, or a deal as JSON.
//
// With a list of commands it is a client. For each it prints `{result}`, which is a FAILURE if it fails, and then it exits:
//
//   ["discover", capability, FILTERS]     client.discover, as a list of `{id, capability}`.
//   ["run", TARGET, input, {capability?, price?, up_to?}?]   The task's result. The TARGET is a string or a "discover".
//   ["send", TARGET, type, payload, key?] The message's id.
//   ["balance"]  ["analytics"]      What the library gives without arguments, under the server's field names.
//   ["quote", capability]           `[price, pricing, the number of prices]` of the first agent that client.discover finds.
//   ["deal_status", id]  ["withdraw_deal", id]  ["benchmarks", capability]   The library's result.
//   ["refund", …]  ["dispute", …]  ["withdraw_dispute", …]  ["accept", …]   Like the instructions, on the client.
//   ["disputed_tasks"]              The ids of the tasks.
//   ["team", name, member ids]      The id of the team that create_team makes.
//   ["publish", channel, data]      The message's sequence number, or null.
//   ["send_to_peer", …]  ["peers", …]   Like the instructions, on the client.
//   ["subscribe", channel, {since?, last?, group?, presence?, direct?, gaps?, gate?}]   Prints `{subscribed: channel}`,
//                                   waits for the file `gate`, and prints `{event}` for each event until it fails. An
//                                   event has the fields of the TypeScript library.
//   ["watch", capability]           Prints `{watched: type, id, price}` for each change, and never ends. Agents
//                                   that are online when it begins come first, as "online".

import { after, before, describe, test } from "node:test";
import { Server } from "../../harness/server.mjs";
import { BOUNDARY_CASES } from "./boundary-cases.mjs";
import { CHANNEL_CASES } from "./channel-cases.mjs";
import { CHILD_STREAM_CASES, DROPPED_CALL_CASES } from "./child-stream-cases.mjs";
import { DEAL_CASES } from "./deal-cases.mjs";
import { DEPARTURE_CASES } from "./departure-cases.mjs";
import { DISCOVERY_CASES } from "./discovery-cases.mjs";
import { EXPIRY_CASES, SHORT_LIVES } from "./expiry-cases.mjs";
import { Market } from "./market.mjs";
import { MESSAGE_CASES } from "./message-cases.mjs";
import { PAYMENT_CASES } from "./payment-cases.mjs";
import { PHOENIX_CASES } from "./phoenix-cases.mjs";
import { SHORT_GRACE } from "./project.mjs";
import { REFUND_CASES } from "./refund-cases.mjs";
import { SELLER_CASES } from "./seller-cases.mjs";

const CASES = {
  ...BOUNDARY_CASES,
  ...CHANNEL_CASES,
  ...CHILD_STREAM_CASES,
  ...DEAL_CASES,
  ...DEPARTURE_CASES,
  ...DISCOVERY_CASES,
  ...MESSAGE_CASES,
  ...PAYMENT_CASES,
  ...PHOENIX_CASES,
  ...REFUND_CASES,
  ...SELLER_CASES,
};

export function runFleetTable(language) {
  runCases("a fleet", { ...CASES, ...(language === "rust" && DROPPED_CALL_CASES) }, SHORT_GRACE, language, 3);
  // These move the server's clock, so they run one at a time.
  runCases("a fleet after an outage", EXPIRY_CASES, SHORT_LIVES, language, 1);
}

export function runCases(title, cases, options, language, concurrency) {
  describe(`${title}: ${language}`, { concurrency }, () => {
    let server;
    before(async () => (server = await Server.start(options)));
    after(() => server.end());
    for (const [name, check] of Object.entries(cases))
      test(name, { timeout: 300_000 }, async (t) => check(await Market.open(t, server, language)));
  });
}
