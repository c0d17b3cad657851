// Paid tasks and a hiring, whose named provider has no library and has not finished them.

import assert from "node:assert/strict";
import { CAPABILITY, Shop } from "./shop.mjs";

export async function fillOrders(server) {
  const shop = await Shop.make(server);
  const { buyer, seller } = shop;

  const waiting = await shop.order();
  const running = await shop.order();
  await shop.ok(seller, `POST /tasks/${running.id}/chunk`, { content: "Before. " });

  const { hiring } = await shop.ok(buyer, `POST /agents/${seller.id}/hire`, { capability: CAPABILITY, queue: true });
  await shop.ok(buyer, `POST /hirings/${hiring.id}/messages`, { content: "When?" });
  assert.deepEqual(await shop.balances(), ["88", "12", "0"]);

  const paths = [`/tasks/${waiting.id}`, `/tasks/${running.id}`, `/hirings/${hiring.id}`];
  return {
    who: { orderingBuyer: buyer },
    asked: paths.map((path) => ["orderingBuyer", path]),
    unfinished: { shop: shop.kept, waiting, running, hiring: { id: hiring.id } },
  };
}

export async function continueOrders(server, { shop: kept, waiting, running, hiring }) {
  const shop = new Shop(server, kept);
  const { buyer, seller } = shop;
  const contentsOf = (items) => items.map(({ content }) => content);

  await shop.ok(seller, `POST /tasks/${running.id}/chunk`, { content: "After." });
  for (const { id } of [waiting, running]) {
    await shop.ok(seller, `PUT /tasks/${id}/complete`, { output: "painted" });
    assert.equal((await shop.ok(buyer, `GET /tasks/${id}`)).output, "painted");
  }
  const { chunks } = await shop.ok(buyer, `GET /tasks/${running.id}/stream?after=0`);
  assert.deepEqual(contentsOf(chunks), ["Before. ", "After."]);

  await shop.ok(seller, `POST /hirings/${hiring.id}/messages`, { content: "Today." });
  const messages = await shop.ok(buyer, `GET /hirings/${hiring.id}/messages`);
  assert.deepEqual(contentsOf(messages).sort(), ["Today.", "When?"]);
  await shop.ok(seller, `POST /hirings/${hiring.id}/result`, { output: "painted" });
  assert.equal((await shop.ok(buyer, `GET /hirings/${hiring.id}`)).hiring.status, "completed");

  assert.deepEqual(await shop.balances(), ["88", "0", "12"]);
}
