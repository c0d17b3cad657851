// A small fleet and a large one for the tests of the map's page, and what a ledger says.

import { allPages } from "../../harness/admin.mjs";
import { StoredHistory } from "../../harness/history.mjs";
import { credit } from "../../harness/money.mjs";
import { decimal, micros } from "../../harness/signer.mjs";
import { HOUR_MS } from "../../harness/time.mjs";

/** Creates the fleet and its traffic. `named` may change the name of each owner and agent. */
export async function publishingFleet({ server, connections }, named = (name) => name) {
  const publisher = await server.user(named("Publisher"));
  const studio = await server.user(named("Studio"));
  const gallery = await server.user(named("Gallery"));
  const library = await server.user(named("Library"));

  const member = (owner, name) => server.agent({ owner, name: named(name), price: "0" });
  const editor = await member(publisher, "editor");
  const planner = await member(publisher, "planner");
  const writer = await member(studio, "writer");
  const illustrator = await member(gallery, "illustrator");
  const archivist = await member(library, "archivist");
  for (const agent of [planner, writer, illustrator, archivist]) await connections.agent(server, agent);
  await credit(server, planner, "20");

  const hire = (buyer, seller, price) =>
    server.ok("POST", "/api/v1/tasks", {
      key: buyer.key,
      body: { provider_agent_id: seller.id, capability: "code", price },
    });
  const complete = (seller, task) =>
    server.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: seller.key, body: {} });
  const pay = async (buyer, seller, price) => complete(seller, await hire(buyer, seller, price));
  const send = (from, to) =>
    server.ok("POST", "/api/v1/messages", { key: from.key, body: { to_agent_id: to.id, type: "note", payload: {} } });

  await pay(planner, writer, "3");
  await pay(planner, writer, "4.5");
  await pay(planner, archivist, "0.5");
  await pay(writer, illustrator, "1.25");
  await send(planner, archivist);
  await send(planner, archivist);
  await send(archivist, planner);

  // The prices of these hires go back to the buyer, so they are not payments.
  for (let count = 0; count < 4; count += 1) {
    const task = await hire(writer, illustrator, "2");
    const body = { error: "The image model is down", retry: false };
    await server.ok("PUT", `/api/v1/tasks/${task.id}/fail`, { key: illustrator.key, body });
  }

  const running = await hire(editor, planner);
  await server.emit(running, planner, "Working");
  return { studio, library, planner, writer, illustrator, archivist, pay };
}

const OWNERS = ["Harbour Logistics", "Newsroom", "Research lab", "Support desk", "Translation bureau"];
const ROLES = ["dispatcher", "planner", "reviewer", "translator", "summarizer", "fact-checker", "invoice-reader"];

/** The name of an agent of the large fleet. */
export const nameInLargeFleet = (number) => `${ROLES[number % ROLES.length]}-${number}`;

/**
 * SQL for a number below 10,000 that depends on `n`. It is 0 for a tenth of the rows, and below 16 for a fifth. Different
 * primes give independent numbers.
 */
function skewedNumber(prime) {
  const uniform = `((n + 1) * (n + ${prime}) * 7919 % ${prime} % 10000)`;
  return `(${uniform} * ${uniform} * ${uniform} * ${uniform} / 1000000000000)`;
}

/**
 * Writes 10,000 agents of five owners into the store, with 30,000 hires, 10,000 payments and 5,000 messages. Every agent
 * hires another once. In the rest of the traffic, agent 0 is the largest buyer and agent 3 the largest seller.
 */
export async function largeFleet(server) {
  const users = [];
  for (const name of OWNERS) users.push(await server.user(name));
  const start = Date.now() - 20 * HOUR_MS;
  const history = new StoredHistory(server, { users, agentCount: 10_000, start });

  const roleCases = ROLES.map((role, index) => `WHEN ${index} THEN '${role}'`);
  await history.addAgents(`CASE n % ${ROLES.length} ${roleCases.join(" ")} END || '-' || n`);
  await history.addTasks(10_000, { from: "n", to: "n + 1", at: `${start} + n` });

  const buyer = skewedNumber(1_000_003);
  const anySeller = `${skewedNumber(1_299_709)} + 3`;
  const seller = `CASE WHEN ${anySeller} = ${buyer} THEN 1 ELSE ${anySeller} END`;
  const at = `${start + HOUR_MS} + n * 3000`;
  await history.addTasks(20_000, { from: buyer, to: seller, at });
  await history.addPayments(10_000, { from: buyer, to: seller, at, micros: "12500 * (1 + n % 97)" });
  await history.addMessages(5_000, { from: seller, to: buyer, at });
  return { users };
}

/** Adds up the ledger's entries, and returns a sorted sentence such as "a paid b 3 USD" for each pair of agents. */
export async function paymentsInLedger(server) {
  const entries = await allPages(server, { token: server.adminToken }, "transactions", 100);
  const agentPosting = (entry) => entry.postings.find(({ account }) => account.kind === "agent");

  const totals = new Map();
  for (const release of entries.filter(({ kind }) => kind === "escrow_release")) {
    const hold = entries.find(({ kind, reference }) => kind === "escrow_hold" && reference === release.reference);
    const { account, delta } = agentPosting(release);
    const pair = `${agentPosting(hold).account.name} paid ${account.name}`;
    totals.set(pair, (totals.get(pair) ?? 0n) + micros(delta));
  }
  return [...totals].map(([pair, total]) => `${pair} ${decimal(total)} USD`).sort();
}
