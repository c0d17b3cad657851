// A request to POST …/chunks whose body stays open.

import http from "node:http";
import { text } from "node:stream/consumers";

/** One chunk as a line. */
export const line = (content, more = {}) => `${JSON.stringify({ content, ...more })}\n`;

/** `request` takes the body. `answer` resolves to `{ status, data, meta, error }`, also if it comes before the body's end. */
export function openLines(url, provider, task, { headers = {}, query = "" } = {}) {
  const options = { method: "POST", agent: false, headers: { "x-api-key": provider.key, ...headers } };
  const request = http.request(`${url}/api/v1/tasks/${task.id}/chunks${query}`, options);
  const answer = new Promise((resolve, reject) => {
    request.on("error", reject);
    request.on("response", async (response) => {
      const { data, meta, errors } = JSON.parse(await text(response));
      resolve({ status: response.statusCode, data, meta, error: errors[0] });
      request.destroy();
    });
  });
  request.flushHeaders();
  return { request, answer };
}
