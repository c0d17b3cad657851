// HTTP requests for a quarter of the CPU that fetch takes.

import http from "node:http";

/** Idle connections are closed as soon as those of fetch. */
const agent = new http.Agent({ keepAlive: true, timeout: 4_000 });
const SMALL_BODY_LENGTH = 64 * 1024;

/** Gives { status, headers, text }, and fails as fetch does: with the reason in `cause`. */
export async function send(url, { method = "GET", headers = {}, body, signal } = {}) {
  // A node may refuse a large body while it is being written. What a real client then sees is part of those tests.
  if (body !== undefined && !(body.length <= SMALL_BODY_LENGTH)) {
    const response = await fetch(url, { method, headers, body, signal });
    return { status: response.status, headers: response.headers, text: await response.text() };
  }
  const length = body === undefined ? {} : { "content-length": Buffer.byteLength(body) };
  return new Promise((resolve, reject) => {
    const fail = (cause) => reject(new Error(`${method} ${url}: ${cause.message}`, { cause }));
    const request = http.request(
      url,
      { method, agent, signal, headers: { accept: "*/*", ...length, ...headers } },
      (response) => {
        let text = "";
        response.setEncoding("utf8").on("data", (part) => (text += part));
        response.on("end", () => resolve({ status: response.statusCode, headers: headersOf(response), text }));
        response.on("error", fail);
      },
    );
    // With a string for a body, Node would write the head as UTF-8 too.
    request.on("error", fail).end(body === undefined ? undefined : Buffer.from(body));
  });
}

function headersOf({ rawHeaders }) {
  const headers = new Headers();
  for (let at = 0; at < rawHeaders.length; at += 2) headers.append(rawHeaders[at], rawHeaders[at + 1]);
  return headers;
}
