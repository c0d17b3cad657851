// Builds the texts that an agent signs in a negotiation or a message. They are built locally, so that the server cannot
// make an agent sign something else. docs/protocol/payments.md has their format.

import { createHash } from "node:crypto";
import { isFields } from "../values.js";

interface Session {
  id: string;
  terms: unknown;
}

/**
 * Serializes JSON with sorted keys, as RFC 8785 specifies. `JSON.stringify` cannot do this, because JavaScript objects
 * always list integer keys first.
 */
export function canonicalJson(value: unknown): string {
  if (Array.isArray(value)) return `[${value.map(canonicalJson).join()}]`;
  if (!isFields(value)) return JSON.stringify(value);
  const names = Object.keys(value).sort();
  return `{${names.map((name) => `${JSON.stringify(name)}:${canonicalJson(value[name])}`).join()}}`;
}

const hashOf = (document: unknown): string => createHash("sha256").update(canonicalJson(document)).digest("hex");

function statement(purpose: string, { id, terms }: Session, fields: (string | number | bigint)[]): string {
  return ["muster-sig-v1", purpose, id, ...fields, hashOf(terms)].join("\n");
}

/** The fields of a message that its signature covers. */
export interface SignedMessage {
  to_agent_id: string;
  type: string;
  protocol_version: string;
  dedup_key: string;
  payload: unknown;
}

export function messageStatement(sender: string, message: SignedMessage): string {
  const { to_agent_id, type, protocol_version, dedup_key } = message;
  // Sign the payload as the server receives it, which means without undefined fields and with dates as text.
  const payload: unknown = JSON.parse(JSON.stringify(message.payload));
  const fields = [sender, to_agent_id.toLowerCase(), type, protocol_version, dedup_key, hashOf(payload)];
  return ["muster-sig-v1", "message", ...fields].join("\n");
}

/**
 * Returns the text to sign for an offer. `number` is the offer's position among the signer's own offers, starting at 1.
 */
export function offerStatement(session: Session, signer: string, number: number, amount: bigint): string {
  return statement("negotiation.offer", session, [signer, number, amount]);
}

export function acceptStatement(
  session: Session,
  signer: string,
  { price, bid, ask }: { price: bigint; bid: bigint; ask: bigint | undefined },
): string {
  return statement("negotiation.accept", session, [signer, price, bid, ask ?? "-"]);
}
