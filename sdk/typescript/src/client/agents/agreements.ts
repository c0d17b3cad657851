// Addresses the signed agreement behind a deal.

import type { Deal } from "../tasks/targets.js";

/** @internal */
export function agreementPath(deal: Deal | string): string {
  const id = typeof deal === "string" ? deal : deal.agreementId;
  return `/api/v1/agreements/${encodeURIComponent(id)}`;
}
