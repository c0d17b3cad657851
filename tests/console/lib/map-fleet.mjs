// A small fleet of four owners for the tests of the map's page, and what its ledger says.

import { allPages } from "../../harness/admin.mjs";
import { credit } from "../../harness/money.mjs";
import { decimal, micros } from "../../harness/signer.mjs";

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
