// The requests with which the access matrix asks the endpoints for refunds and disputes.

/** Returns a completed task whose price is in review, and whose provider allows disputes. */
async function inReview(cast) {
  const capability = "disputable";
  await cast.ok("PUT /agents/me", cast.provider, { handlers: { [capability]: { disputes: true } } });
  const { id } = await cast.task({ capability, price: "0.01", review_ms: 3_600_000 });
  return cast.ok(`PUT /tasks/${id}/complete`, cast.provider, {});
}

async function disputed(cast) {
  return cast.ok(`POST /tasks/${(await inReview(cast)).id}/dispute`, cast.client, { reason: "empty" });
}

export const REFUND_REQUESTS = {
  "POST /tasks/{id}/refund": async (cast) => ({ in: await inReview(cast), body: {} }),
  "POST /tasks/{id}/dispute": async (cast) => ({ in: await inReview(cast), body: { reason: "empty" } }),
  "POST /tasks/{id}/dispute/withdraw": async (cast) => ({ in: await disputed(cast) }),
  "POST /admin/tasks/{id}/resolve": async (cast) => ({ in: await disputed(cast), body: { refund: "0" } }),
};
