// Makes up conversations from seeds, as the server shows them, and notes what was said in them.

import { readFileSync } from "node:fs";
import { random } from "../../chaos/scenario.mjs";

const { encodings } = JSON.parse(readFileSync(new URL("../../../sdk/tests/spellings.json", import.meta.url), "utf8"));

export const base64 = (bytes) => Buffer.from(bytes, "latin1").toString("base64");
export const inline = (type, bytes) => `data:${type};base64,${base64(bytes)}`;
const png = (height) => `\x89PNG\r\n\x1a\n\0\0\0\rIHDR\0\0\0\x01\0\0${height}${"\xfb\xff".repeat(20)}`;
export const PNG = png("\0\x01");
const JPEG = "\xff\xd8\xff\xe0\0\x10JFIF";
const HEIC = "\0\0\0\x18ftypheic";
const PDF = "%PDF-1.7\n";
const SVG = "<svg/>";

const everywhere = (form) => ({ openai: form, anthropic: form, aiSdk: form });
const NOTE = everywhere("note");
const text = (content) => everywhere({ text: content });
const file = (type, bytes, forms, charset) => [type, inline(type, bytes), forms, charset];

/**
 * A declared type, a URL, what each list has in a later turn (a file of some type, a text or a note), and the charset
 * that the server states.
 */
export const FILES = [
  file("image/png", PNG, everywhere("image/png")),
  file("IMAGE/PNG; name=a", PNG, everywhere("image/png")),
  file("image/jpg", JPEG, everywhere("image/jpeg")),
  file("image/png", JPEG, everywhere("image/jpeg")),
  file("image/gif", "GIF89a\x01\0", everywhere("image/gif")),
  file("image/*", "RIFF\x1a\0\0\0WEBPVP8 ", everywhere("image/webp")),
  file("image/png", png("\x23\x28"), { ...NOTE, openai: "image/png" }),
  file("image/png", "", NOTE),
  file("image/heic", HEIC, NOTE),
  file("image/jpeg", HEIC, NOTE),
  file("image/tiff", "II*\0\x08\0", NOTE),
  file("image/svg+xml", SVG, text(SVG)),
  file("image/png", SVG, text(SVG)),
  file("application/pdf", PDF, everywhere("application/pdf")),
  file("application/octet-stream", PDF, everywhere("application/pdf")),
  file("text/plain", "buy milk", text("buy milk")),
  file("Text/CSV; charset=UTF-8", "\xef\xbb\xbfcaf\xc3\xa9;1\r\n", text("café;1\r\n")),
  file("text/plain;charset=ISO-8859-1", "caf\xe9", text("café"), "windows-1252"),
  file("application/vnd.ms-excel", "caf\xe9;1", text("café;1"), "windows-1252"),
  file("text/plain", "\xff\xfeh\0\xe9\0", text("hé"), "utf-16le"),
  file("text/plain", "\xfe\xff\0h\0\xe9", text("hé"), "utf-16be"),
  ...encodings.map((row) =>
    file(row.media_type, Buffer.from(row.hex, "hex"), row.text ? text(row.text) : NOTE, row.charset),
  ),
  file("text/plain; charset=windows-1252", "caf\xe9", text("caf\ufffd")),
  file("text/plain", "caf\xe9", NOTE, "no-such-charset"),
  file("text/plain; charset=shift_jis", "\x87\x40", text("①"), "shift_jis"),
  file("text/plain; charset=unicode_escape", "a\\n", text("a\\n")),
  ["text/plain", inline("text/plain;charset=koi8-r", "\xc4\xc1"), text("да"), "koi8-r"],
  file("text/plain", "", NOTE),
  file("application/json", '{"a":1}', text('{"a":1}')),
  file("", "# Notes", text("# Notes")),
  file("application/zip", "PK\x03\x04", NOTE),
  file("audio/wav", "RIFF\x1a\0\0\0WAVE", NOTE),
  file("video/mp4", "\0\0\0\x18ftypmp42", NOTE),
  ["text/plain", "data:,100% caf%C3%A9, né", text("100% café, né")],
  ["image/png", `DATA:image/png;BASE64,${base64(PNG).replace(/.{20}/g, "$&\r\n")}`, everywhere("image/png")],
  ["image/png", `data:;base64,${Buffer.from(PNG, "latin1").toString("base64url")}`, everywhere("image/png")],
  ["image/png", "data:image/png;base64,no base64!", NOTE],
  ["image/png", "data:image/png", NOTE],
  ["image/png", "https://files.example/a.png", everywhere("link")],
  ["image/*", "https://files.example/a?as=.svg", everywhere("link")],
  ["image/png", "http://files.example/a.png", { ...NOTE, openai: "link" }],
  ["application/pdf", "https://files.example/a.pdf", { ...everywhere("link"), openai: "note" }],
  ["image/*", "https://files.example/a.SVG?v=2", NOTE],
  ["image/heic", "https://files.example/a", NOTE],
  ["text/plain", "https://files.example/a.txt", NOTE],
  ["image/png", "s3://bucket/a.png", NOTE],
  ["image/png", "", NOTE],
];

const BLANKS = ["", " ", "\n\n", "\u00a0\ufeff", "\x85\x1f"];
const CALL_IDS = ["call_0", "call_0", "call00001", "", "functions.find:0", "é", "c".repeat(40), "c".repeat(41)];
const NAMES = ["find", "find", undefined, "", "files.read all", "größe😀", "n".repeat(65)];
const ARGUMENTS = ['{"a": [1, "é"]}', undefined, "", '{"a', "[1]", "null", '{"a":NaN}', '{"a":"\\ud83d"}'];
const ODD_JSON = [null, 7, "x", [null], { delta: 1, signature: 2, field: [], providerMetadata: { a: 1 } }];

class Conversation {
  turns = [];
  /** `{word, role}` for each word that a list must have once, in a message of that role. */
  words = [];
  /** `{word, lists}` for each signature, with the lists that must have it once. */
  signatures = [];
  files = 0;
  #count = 0;
  #dice;
  #files;

  constructor(seed, files) {
    this.#dice = random(seed);
    this.#files = files;
    const { below, between } = this.#dice;
    for (let left = between(1, 5); left > 0; left--) {
      const context = this.turns.length === 0 && below(2) ? this.#several(4, () => [this.#inContext()]) : null;
      const message = { parts: this.#question() };
      const parts = left === 1 && below(4) ? [] : this.#answer();
      this.turns.push({ context, message, parts });
    }
  }

  #several(most, make) {
    return Array.from({ length: this.#dice.between(1, most) }, make).flat();
  }

  #oneOf(...makers) {
    return this.#dice.pick(makers)();
  }

  #word(role) {
    this.words.push({ word: `<${this.#count++}>`, role });
    return this.words.at(-1).word;
  }

  #signature(...lists) {
    this.signatures.push({ word: `<${this.#count++}>`, lists });
    return this.signatures.at(-1).word;
  }

  #text(role) {
    return { type: "text", text: this.#word(role) + this.#dice.pick(BLANKS.slice(0, 3)) };
  }

  #blank() {
    return { type: "text", text: this.#dice.pick(BLANKS) };
  }

  #file() {
    const [media_type, url, , charset] = this.#dice.pick(this.#files);
    this.files += 1;
    return { type: "file", media_type, url, charset, ...(this.#dice.below(2) && { name: "a b" }) };
  }

  #question() {
    const data = () => ({ type: "data", name: "form", data: { a: this.#word("user") } });
    const raw = () => ({ type: "raw", protocol: "openai", event: { type: "input_audio" } });
    const said = () => this.#text("user");
    return this.#several(3, () => this.#oneOf(said, said, data, raw, this.#blank.bind(this), this.#file.bind(this)));
  }

  #inContext() {
    const said = (role, as = role) => ({ role, parts: [this.#text(as)] });
    const result = () => ({ type: "tool_result", call: `lost${this.#count}`, output: this.#word("tool") });
    return this.#oneOf(
      () => ({ role: "user", parts: this.#question() }),
      () => ({ role: "assistant", parts: this.#answer() }),
      () => ({ role: "assistant", parts: [this.#call(this.#dice.pick(CALL_IDS))] }),
      () => ({ role: this.#dice.pick(["tool", "user"]), parts: [result()] }),
      () => ({ role: "system", parts: [this.#blank()] }),
      () => said(this.#dice.pick(["system", "developer"]), "system"),
      () => said("tool"),
      () => said("human", "user"),
      () => {
        const openai = { reasoning_details: [{ type: "reasoning.encrypted", data: this.#signature("openai") }] };
        return { role: "assistant", parts: this.#round(), extra: { openai } };
      },
    );
  }

  #call(id) {
    const { pick } = this.#dice;
    return { type: "tool_call", id, name: pick(NAMES), arguments: pick(ARGUMENTS), done: true };
  }

  #result(call) {
    const result = (outcome) => [{ type: "tool_result", call, ...outcome }];
    const image = () => {
      this.files += 1;
      return this.#dice.pick([{ data: base64(PNG), mimeType: "image/png" }, inline("image/png", PNG)]);
    };
    const byClient = (id) => [
      { type: "wait", questions: [{ id, kind: "tool", call }] },
      { type: "answer", question: id, value: this.#word("tool") },
    ];
    return this.#oneOf(
      () => result({ output: this.#word("tool"), error: null }),
      () => result({ output: [this.#word("tool"), image()] }),
      () => result({ error: { message: this.#word("tool") } }),
      () => result(this.#dice.pick([{ error: "" }, { denied: true }, { output: null }, { output: "" }])),
      () => byClient(`q${this.#count}`),
    );
  }

  /** Parallel calls and their results. A steering message may come before those. */
  #round() {
    const ids = this.#several(3, () => this.#dice.pick(CALL_IDS));
    const calls = ids.map((id) => this.#call(id));
    const steering = this.#dice.below(5) ? [] : [this.#steering()];
    return [...calls, ...steering, ...ids.flatMap((id) => this.#result(id))];
  }

  #steering() {
    return { type: "message", id: "m", text: this.#dice.below(6) ? this.#word("user") : " " };
  }

  #signed() {
    const reasoning = (extra) => [{ type: "reasoning", text: "Hm", extra }];
    const signature = () => this.#signature("anthropic", "aiSdk");
    const delta = (block) => ({ type: "raw", protocol: "openai", event: { delta: { thinking_blocks: [block] } } });
    return this.#oneOf(
      () => reasoning({ anthropic: { signature: signature() } }),
      () => reasoning({ "ai-sdk": { providerMetadata: { anthropic: { redactedData: signature() } } } }),
      () => [
        delta({ type: "thinking", thinking: "Hm" }),
        delta({ type: "thinking", thinking: "", signature: this.#signature("openai", "anthropic") }),
      ],
    );
  }

  /** What gives a model nothing. */
  #silent() {
    const odd = this.#dice.pick(ODD_JSON);
    return this.#dice.pick([
      this.#blank(),
      { type: "reasoning", text: "Hm" },
      { type: "reasoning", extra: { openai: odd, "ai-sdk": odd, anthropic: odd } },
      { type: "raw", protocol: "openai", event: odd },
      { type: "raw", protocol: "openai", event: { delta: { thinking_blocks: [{ type: "thinking", thinking: "H" }] } } },
      { type: "wait", questions: odd },
      { type: "data", name: "progress", data: 1 },
      { type: "text", text: "Of a sub-agent", parent: "p" },
      { type: "tool_result", call: "call_0", output: "Of a sub-agent", parent: "p" },
      { type: "step" },
    ]);
  }

  /** Ends anywhere, as a turn does that is stopped, fails or is superseded. */
  #answer() {
    const { below } = this.#dice;
    const said = () => this.#text("assistant");
    const reply = () =>
      this.#oneOf(
        said,
        () => this.#silent(),
        () => this.#silent(),
        () => this.#round(),
        () => this.#steering(),
        () => this.#file(),
        () => ({ type: "data", name: "output", data: [this.#word("assistant")] }),
        () => [...this.#signed(), ...(below(2) ? [said()] : []), ...this.#round()],
      );
    const parts = below(5) ? this.#several(4, reply) : [];
    if (below(4)) return parts;
    // The server closes the open call. A steering message that the turn never took stands before or after that.
    const [call, steering] = [this.#call("open"), this.#steering()];
    const closed = { type: "tool_result", call: "open", error: this.#word("tool") };
    return [...parts, call, ...(below(2) ? [closed, steering] : [steering, closed])];
  }
}

/** As JSON gives them, which leaves out the fields that are undefined. */
export const conversations = (count, files = FILES) =>
  Array.from({ length: count }, (_, place) => {
    const seed = place + 1;
    return JSON.parse(JSON.stringify({ title: `the seed ${seed}`, ...new Conversation(seed, files) }));
  });
