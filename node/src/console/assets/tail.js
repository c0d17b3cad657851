// Shows a task's output token by token. The server renders the output up to some chunk, and this class appends
// the text that has been streamed since.

const RETRY_MS = 2_000;

export class Tail {
  /** @type {EventSource | undefined} */
  #source;
  #address = "";
  /** @type {{ seq: number, content: string }[]} */
  #chunks = [];
  #render;

  /** @param {() => void} render Requests a new rendering from the server, for output other than text. */
  constructor(render) {
    this.#render = render;
  }

  /** Call after each rendering. */
  update() {
    const tail = document.querySelector("[data-source]");
    if (!(tail instanceof HTMLElement)) return this.close();
    const seq = Number(tail.dataset.seq);
    if (tail.dataset.source !== this.#address) this.#open(tail.dataset.source ?? "", seq);
    this.#chunks = this.#chunks.filter((chunk) => chunk.seq > seq);
    tail.textContent = this.#chunks.map((chunk) => chunk.content).join("");
  }

  close() {
    this.#source?.close();
    this.#address = "";
    this.#chunks = [];
  }

  /**
   * @param {string} address
   * @param {number} seq
   */
  #open(address, seq) {
    this.close();
    const source = new EventSource(`${address}?parts=true&after_seq=${seq}`);
    this.#source = source;
    this.#address = address;

    let lastPart = "";
    source.addEventListener("stream.chunk", ({ data }) => {
      const chunk = JSON.parse(data);
      const { type = "text", id = "" } = chunk.part ?? {};
      // This class can append only plain text. Other output, such as a model's reasoning or a tool call, must be
      // rendered by the server. So when such output starts, ask the server for fresh HTML once. The server's periodic
      // updates then show the rest of that output.
      if (type !== "text" && `${type} ${id}` !== lastPart) this.#render();
      lastPart = `${type} ${id}`;
      if (type !== "text") return;
      this.#chunks.push(chunk);
      const tail = document.querySelector("[data-source]");
      if (chunk.seq > Number(tail?.getAttribute("data-seq"))) tail?.append(chunk.content);
    });

    source.addEventListener("stream.restart", () => {
      this.#chunks = [];
      this.#render();
    });
    for (const end of ["stream.done", "stream.error"]) {
      source.addEventListener(end, () => {
        source.close();
        this.#render();
      });
    }

    source.onerror = () => {
      // By itself, EventSource gives up on any error status, such as a load balancer's 503.
      this.close();
      setTimeout(this.#render, RETRY_MS);
    };
  }
}
