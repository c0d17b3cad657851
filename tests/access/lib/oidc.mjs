// A real OpenID provider (npm oidc-provider), at which users sign in with the authorization code flow.

import assert from "node:assert/strict";
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import Provider from "oidc-provider";

const KEY_TYPES = {
  RS256: ["rsa", { modulusLength: 2_048 }],
  ES256: ["ec", { namedCurve: "P-256" }],
  EdDSA: ["ed25519"],
};
const SECRET = "a client's secret";

export class IdentityProvider {
  /** How often its keys were asked for. */
  fetches = 0;
  isDown = false;

  static async start() {
    const provider = new IdentityProvider();
    provider.server = http.createServer((request, response) => {
      if (request.url !== "/jwks") return provider.handle(request, response);
      provider.fetches += 1;
      return provider.isDown ? response.writeHead(503).end() : provider.handle(request, response);
    });
    await once(provider.server.listen(0, "127.0.0.1"), "listening");
    provider.issuer = `http://127.0.0.1:${provider.server.address().port}`;
    provider.rotate("RS256");
    return provider;
  }

  /** An app's `end_users.jwks`. */
  get settings() {
    return { url: `${this.issuer}/jwks`, issuer: this.issuer, audience: "chat" };
  }

  /** Signs with a new key from now on. */
  rotate(alg) {
    this.key = { ...generateKeyPairSync(...KEY_TYPES[alg]), kid: randomUUID() };
    const client = (client_id) => ({
      client_id,
      client_secret: SECRET,
      redirect_uris: [`${this.issuer}/back`],
      id_token_signed_response_alg: alg,
    });
    this.handle = new Provider(this.issuer, {
      clients: [client("chat"), client("other")],
      jwks: { keys: [{ ...this.key.privateKey.export({ format: "jwk" }), kid: this.key.kid }] },
      pkce: { required: () => false },
      ttl: { IdToken: 7 * 86_400 },
    }).callback();
  }

  /** Signs in and consents as a browser would, and returns the ID token. */
  async signIn(login, client_id = "chat") {
    const [cookies, prompts, redirect_uri] = [new Map(), ["login", "consent"], `${this.issuer}/back`];
    let url = new URL(
      `/auth?${new URLSearchParams({ client_id, redirect_uri, response_type: "code", scope: "openid" })}`,
      this.issuer,
    );
    while (url.pathname !== "/back") {
      const form = url.pathname.startsWith("/interaction") && {
        method: "POST",
        body: new URLSearchParams({ prompt: prompts.shift(), login }),
      };
      const response = await fetch(url, {
        redirect: "manual",
        headers: { cookie: [...cookies.values()].join("; ") },
        ...form,
      });
      assert.equal(response.status, 303, await response.text());
      for (const cookie of response.headers.getSetCookie()) cookies.set(cookie.split("=")[0], cookie.split(";")[0]);
      url = new URL(response.headers.get("location"), this.issuer);
    }
    const body = new URLSearchParams({
      grant_type: "authorization_code",
      code: url.searchParams.get("code"),
      redirect_uri,
      client_id,
      client_secret: SECRET,
    });
    const granted = await (await fetch(`${this.issuer}/token`, { method: "POST", body })).json();
    assert.ok(granted.id_token, JSON.stringify(granted));
    return granted.id_token;
  }

  close() {
    this.server.close().closeAllConnections();
  }
}
