// Loads the Ed25519 key with which an agent signs offers and messages, and makes sure that the server has the matching
// public key. The import `#signing` resolves to this file in Node.

import { createPrivateKey, createPublicKey, type KeyObject, sign } from "node:crypto";
import { type Api, pathOf } from "../http/api.js";
import { InvalidRequest } from "../errors.js";
import { setting } from "../http/settings.js";
import { messageStatement, type SignedMessage } from "./statements.js";

const KEY_BYTES = 32;
/** An Ed25519 private key in PKCS #8 format consists of these bytes followed by the 32-byte seed. */
const PKCS8_PREFIX = Buffer.from("302e020100300506032b657004220420", "hex");

const signingKeyError = (message: string): InvalidRequest => new InvalidRequest(message, "invalid_signing_key");

export class SigningKey {
  /** The public key in base64, which is the format that the server uses. */
  readonly publicKey: string;
  readonly #key: KeyObject;

  constructor(encodedSeed: string) {
    const seed = encodedSeed.trim();
    const isHex = /^[0-9a-f]{64}$/i.test(seed);
    if (!isHex && !/^[\w+/-]{43}=?$/.test(seed)) {
      throw signingKeyError(
        "The signing key (MUSTER_SIGNING_KEY) must be an Ed25519 seed of 32 bytes, encoded as base64 or hex.",
      );
    }

    const key = Buffer.concat([PKCS8_PREFIX, Buffer.from(seed, isHex ? "hex" : "base64")]);
    this.#key = createPrivateKey({ key, format: "der", type: "pkcs8" });
    const spki = createPublicKey(this.#key).export({ format: "der", type: "spki" });
    this.publicKey = spki.subarray(-KEY_BYTES).toString("base64");
  }

  sign(statement: string): string {
    return sign(null, Buffer.from(statement), this.#key).toString("base64");
  }
}

export interface SigningIdentity {
  agent: string;
  key: SigningKey;
}

/** Reads the key only when it is first needed, because most programs sign nothing. */
export class Signer {
  readonly #api: Api;
  readonly #seed: string | undefined;
  #identity: Promise<SigningIdentity> | undefined;

  constructor(api: Api, seed?: string) {
    this.#api = api;
    this.#seed = seed;
  }

  identity(): Promise<SigningIdentity> {
    this.#identity ??= this.#register().catch((error: unknown) => {
      this.#identity = undefined;
      throw error;
    });
    return this.#identity;
  }

  async signMessage(message: SignedMessage): Promise<string> {
    const { agent, key } = await this.identity();
    return key.sign(messageStatement(agent, message));
  }

  async #register(): Promise<SigningIdentity> {
    const seed = this.#seed || setting(["MUSTER_SIGNING_KEY"]);
    if (!seed) {
      throw signingKeyError(
        "Offers and signed messages need a signing key. Set MUSTER_SIGNING_KEY, or run `muster init` to create a key.",
      );
    }

    const key = new SigningKey(seed);
    const { id, public_key } = await this.#api.request<{ id: string; public_key?: string }>("GET", "/api/v1/agents/me");
    if (!public_key) {
      await this.#api.request("PUT", `${pathOf("agents", id)}/public_key`, { public_key: key.publicKey });
    } else if (public_key !== key.publicKey) {
      throw signingKeyError(
        "The signing key does not match this agent's public key. Set MUSTER_SIGNING_KEY to the matching key, or " +
          `ask the operator to replace the public key with PUT ${pathOf("agents", id)}/public_key.`,
      );
    }

    return { agent: id, key };
  }
}
