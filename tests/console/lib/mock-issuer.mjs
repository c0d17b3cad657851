// A small OpenID Connect provider that can be told to send wrong tokens.

import { createHash, generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import { text } from "node:stream/consumers";
import jwt from "jsonwebtoken";

export const CLIENT_ID = "muster";
export const CLIENT_SECRET = "Client secret+with:signs";
export const newKeyPair = () => generateKeyPairSync("ec", { namedCurve: "P-256" });

export class MockIssuer {
  isDown = false;
  /** Fields that replace those of the discovery document. */
  metadata = {};
  #keys = newKeyPair();
  #grants = new Map();

  static async start() {
    const issuer = new MockIssuer();
    issuer.server = http.createServer(async (request, response) => {
      if (issuer.isDown) return request.socket.destroy();
      const [status, body] = issuer.#respond(request, new URLSearchParams(await text(request)));
      response.writeHead(status, { "content-type": "application/json" }).end(JSON.stringify(body));
    });
    await once(issuer.server.listen(0, "127.0.0.1"), "listening");
    issuer.url = `http://127.0.0.1:${issuer.server.address().port}`;
    return issuer;
  }

  /** Returns a code for the authorization request with this query. `claims` replace those of a valid ID token. */
  authorize(query, { claims, userInfo, key = this.#keys.privateKey, algorithm = "ES256" }) {
    const valid = { iss: this.url, aud: CLIENT_ID, nonce: query.get("nonce"), exp: 4_000_000_000 };
    const idToken = jwt.sign({ ...valid, ...claims }, key, { algorithm, keyid: "one" });
    const code = randomUUID();
    this.#grants.set(code, { query, idToken, userInfo: userInfo ?? { sub: claims.sub } });
    return code;
  }

  #respond(request, form) {
    switch (request.url) {
      case "/.well-known/openid-configuration":
        return [200, this.#discoveryDocument()];
      case "/keys":
        return [200, { keys: [{ ...this.#keys.publicKey.export({ format: "jwk" }), kid: "one" }] }];
      case "/token":
        return this.#redeem(request, form);
      case "/userinfo":
        return [200, this.#grants.get(request.headers.authorization.replace("Bearer ", "")).userInfo];
      default:
        return [404, {}];
    }
  }

  #discoveryDocument() {
    return {
      issuer: this.url,
      authorization_endpoint: `${this.url}/authorize?tenant=staff`,
      token_endpoint: `${this.url}/token`,
      userinfo_endpoint: `${this.url}/userinfo`,
      jwks_uri: `${this.url}/keys`,
      ...this.metadata,
    };
  }

  #redeem(request, form) {
    const basic = atob(request.headers.authorization?.replace("Basic ", "") ?? "");
    const [id, secret] = this.metadata.token_endpoint_auth_methods_supported
      ? [form.get("client_id"), form.get("client_secret")]
      : basic.split(":").map(decodeURIComponent);
    if (id !== CLIENT_ID || secret !== CLIENT_SECRET) return [401, { error: "invalid_client" }];

    const code = form.get("code");
    const grant = this.#grants.get(code);
    const challenge = createHash("sha256").update(form.get("code_verifier")).digest("base64url");
    const isValid =
      grant?.query.get("code_challenge") === challenge && grant.query.get("redirect_uri") === form.get("redirect_uri");
    if (!isValid || grant.isUsed) return [400, { error: "invalid_grant", error_description: `for ${secret}` }];

    grant.isUsed = true;
    return [200, { id_token: grant.idToken, access_token: code, token_type: "Bearer" }];
  }

  close() {
    this.server.close().closeAllConnections();
  }
}
