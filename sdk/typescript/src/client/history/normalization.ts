// Normalizes a conversation history into the message order that the strictest model providers and chat templates
// require.
//
// At most one system message comes first. Then the user and the assistant alternate, starting with the user. The
// assistant may call tools before it answers, and each call has a unique id and a result.
//
// One stored message may contain several model replies, tool calls and results, so it may be split into several
// messages. Output from a child task or a nested agent is left out.

import { referencedId } from "../files/file-values.js";
import { CUT_FILE_NOTE, HistoryFile, withoutFiles } from "./history-file.js";
import { LIST_FORMAT, type ListFormat } from "./list-format.js";
import { fieldsAt, isReasoning, Reasoning } from "./reasoning.js";
import { asText, type Fields, isFields, type Part } from "../values.js";

/** One message in a conversation history. */
export interface HistoryMessage {
  role: string;
  text: string;
  parts: Part[];
  /**
   * True if this message may have caused a turn to fail, for example because the model rejected an attached file.
   * Sending the same message to the model again could make later turns fail too. To prevent this, methods such as
   * `History.openai` omit the files of a suspect message. They also shorten long text in that message.
   */
  suspect?: boolean;
}

const NO_MESSAGE = "[No message]";
export const NO_ANSWER = "[No answer]";
const NO_RESULT = "[No result]";
export const SYSTEM_ROLES = ["system", "developer"];
/**
 * Matches a tool call id that both Anthropic and OpenAI accept. Anthropic restricts the characters, and OpenAI
 * restricts the length.
 */
const CALL_ID = /^[\w-]{1,40}$/;
const NAME_CHARS_MAX = 64;
/**
 * If a message may have caused a turn to fail, its texts are limited to this many characters. Its text files are
 * limited to this many bytes.
 */
const SUSPECT_LENGTH_MAX = 32 * 1024;

/**
 * Whether a text is only whitespace. The pattern includes everything that JavaScript, Python or Rust counts as
 * whitespace, so that all three libraries agree.
 */
const isBlank = (text: string): boolean => !/[^\s\x1c-\x1f\x85]/.test(text);

class ToolCall {
  result = NO_RESULT;
  isError = true;
  hasResult = false;

  constructor(
    readonly part: Part,
    readonly id: string,
  ) {}

  get name(): string {
    return (this.part.name ?? "").replace(/[^\w-]/gu, "_").slice(0, NAME_CHARS_MAX) || "tool";
  }

  get input(): Fields {
    return this.#parsedInput() ?? {};
  }

  /** Whether the tool succeeded with arguments that no model API accepts. */
  get hasLostInput(): boolean {
    return !this.isError && !isBlank(asText(this.part.arguments ?? "")) && !this.#parsedInput();
  }

  #parsedInput(): Fields | undefined {
    try {
      const input: unknown = JSON.parse(asText(this.part.arguments));
      if (!isFields(input) || Array.isArray(input)) return undefined;
      // Drop an input with an unpaired surrogate, because providers reject it. `JSON.stringify` writes a `\ud…` escape
      // only for unpaired surrogates.
      return /(?<!\\)(\\\\)*\\ud[89a-f]/.test(JSON.stringify(input)) ? undefined : input;
    } catch {
      // A turn that was stopped may end within the arguments.
      return undefined;
    }
  }

  end(result: Fields, format: ListFormat, onLeftOut: () => void): void {
    const error = result.denied ? "denied" : (result.error ?? undefined);
    const text = asText(withoutFiles(error ?? result.output, format, onLeftOut));
    this.hasResult = true;
    this.isError = error !== undefined;
    // Anthropic rejects an error without text.
    this.result = this.isError && isBlank(text) ? "error" : text;
  }
}

/** The format of each message that the library has loaded. It stays with a message that a handler moves elsewhere. */
export const listFormats = new WeakMap<HistoryMessage, ListFormat>();

export const listFormatOf = (message: HistoryMessage): ListFormat => listFormats.get(message) ?? LIST_FORMAT;

/** For the messages that a task has loaded, the function to call if a message list omits some content. */
export const shorteningListeners = new WeakMap<HistoryMessage, () => void>();

/** The messages whose stored files the handler has chosen not to load. Their placeholders need no warning. */
export const referenceOnlyMessages = new WeakSet<HistoryMessage>();

/** One message as every provider accepts it, together with the results of its tool calls. */
export class NormalizedMessage {
  readonly files: HistoryFile[] = [];
  readonly calls: ToolCall[] = [];
  readonly reasoning = new Reasoning();

  constructor(
    readonly role: string,
    readonly paragraphs: string[] = [],
  ) {}

  get text(): string {
    return this.paragraphs.filter((paragraph) => !isBlank(paragraph)).join("\n\n");
  }

  get hasCalls(): boolean {
    return this.calls.length > 0;
  }

  get isEmpty(): boolean {
    return this.files.length === 0 && !this.hasCalls && this.paragraphs.every(isBlank);
  }

  trimEnd(): void {
    const { text, paragraphs } = this;
    let end = text.length;
    while (end > 0 && isBlank(text.charAt(end - 1))) end--;
    paragraphs.splice(0, paragraphs.length, text.slice(0, end));
  }

  extend(later: NormalizedMessage): void {
    this.paragraphs.push(...later.paragraphs);
    this.files.push(...later.files);
    this.calls.push(...later.calls);
    this.reasoning.parts.push(...later.reasoning.parts);
    this.reasoning.deltas.push(...later.reasoning.deltas);
  }
}

/** Normalizes the messages. A file that the provider's API does not support is replaced with text. */
export function normalizeMessages(
  messages: HistoryMessage[],
  isSupported: (file: HistoryFile) => boolean,
): NormalizedMessage[] {
  const reader = new HistoryReader(isSupported);
  for (const [index, message] of messages.entries()) reader.read(message, index === messages.length - 1);
  if (reader.isShortened || reader.messages.some(({ calls }) => calls.some((call) => call.hasLostInput))) {
    for (const message of messages) shorteningListeners.get(message)?.();
  }

  const nonEmpty = reader.messages.filter(({ role, isEmpty }) => role === "user" || !isEmpty);
  if (nonEmpty.length === 0) return [];

  const [system, ...later] = nonEmpty.filter(({ role }) => SYSTEM_ROLES.includes(role));
  for (const normalized of later) system?.extend(normalized);
  return [...(system ? [system] : []), ...alternating(nonEmpty.filter(({ role }) => !SYSTEM_ROLES.includes(role)))];
}

function alternating(normalizedMessages: NormalizedMessage[]): NormalizedMessage[] {
  const ordered = [new NormalizedMessage("user")];
  for (const normalized of normalizedMessages) {
    const last = ordered.at(-1);
    if (last?.hasCalls && normalized.role === "user") ordered.push(new NormalizedMessage("assistant", [NO_ANSWER]));
    if (last?.role === normalized.role && !last.hasCalls) last.extend(normalized);
    else ordered.push(normalized);
  }
  return ordered.map((normalized) => (normalized.isEmpty ? new NormalizedMessage("user", [NO_MESSAGE]) : normalized));
}

/** Splits history messages into normalized messages, and matches each tool result to its call. */
class HistoryReader {
  readonly messages: NormalizedMessage[] = [];
  /** Whether part of a text or a file has been left out. */
  isShortened = false;
  readonly #isSupported: (file: HistoryFile) => boolean;
  /** The last normalized message, if it belongs to the history message that is being read. */
  #current: NormalizedMessage | undefined;
  /** True if the next text part continues the last paragraph, and false if it starts a new one. */
  #isInText = false;
  #isSuspect = false;
  #format = LIST_FORMAT;
  #wantsReferences = false;
  /**
   * Maps a tool call id to the message that contains the call. Some models reuse the same ids in every reply, so the
   * newest message wins.
   */
  readonly #messageByCallId = new Map<string, NormalizedMessage>();
  /** The ids of the calls that the client was asked to run, by question id. */
  readonly #clientCalls = new Map<unknown, string>();
  /** The ids of the calls that need approval, by question id. */
  readonly #approvals = new Map<unknown, string>();
  /** The reason for each denial, by call id. */
  readonly #denialReasons = new Map<string, string>();
  readonly #usedCallIds = new Set<string>();

  constructor(isSupported: (file: HistoryFile) => boolean) {
    this.#isSupported = isSupported;
  }

  read(message: HistoryMessage, isLast: boolean): void {
    const role = [...SYSTEM_ROLES, "assistant", "tool"].includes(message.role) ? message.role : "user";
    this.#format = listFormatOf(message);
    this.#wantsReferences = referenceOnlyMessages.has(message);
    this.#current = undefined;
    this.#isSuspect = message.suspect === true && !SYSTEM_ROLES.includes(role);

    for (const part of message.parts.filter(({ parent }) => parent === undefined)) {
      this.#readTools(part);
      if (role !== "tool") this.#readContent(role, part, isLast);
    }

    if (role === "tool" && message.text) this.#addResult("", { output: message.text });

    // Forget the tool calls that already have a result, so that a later message cannot replace the result. Keep the
    // other calls, because a later message may still supply their results.
    for (const [id, { calls }] of this.#messageByCallId) {
      if (!calls.some(({ part, hasResult }) => part.id === id && !hasResult)) this.#messageByCallId.delete(id);
    }
  }

  #readContent(role: string, part: Part, isLast: boolean): void {
    const { type, text = "", protocol } = part;
    if (type === "text") {
      this.#addText(role, text);
    } else if (type === "message" && !isBlank(text)) {
      this.#addParagraph("user", text);
    } else if (type === "data" && (role !== "assistant" || part.name === "output")) {
      this.#addParagraph(role, asText(part.data));
    } else if (type === "file") {
      this.#addFile(role, new HistoryFile(part, isLast));
    } else if (type === "reasoning" && role === "assistant") {
      this.#messageForContent(role).reasoning.add(part);
    } else if (type === "raw" && role === "user" && (protocol === "openai" || protocol === "ag-ui")) {
      // These protocol endpoints store an attachment that has no URL as a raw part.
      this.#addParagraph(role, "[Attachment, not shown]");
      this.isShortened = true;
    } else if (type === "raw" && role === "assistant" && protocol === "openai") {
      const delta = fieldsAt(part, "event", "delta");
      if (isReasoning(delta)) this.#messageForCall().reasoning.deltas.push(delta);
    }
  }

  #readTools(part: Part): void {
    if (part.type === "tool_call") {
      this.#addCall(part);
    } else if (part.type === "tool_result") {
      const reason = this.#format.explainsDenials && this.#denialReasons.get(part.call);
      this.#denialReasons.delete(part.call);
      this.#addResult(part.call, reason && part.denied ? { error: `denied: ${reason}` } : part);
    } else if (part.type === "wait" && Array.isArray(part.questions)) {
      for (const { id, kind, call, task_id } of part.questions.map((question) => fieldsAt(question))) {
        if (kind === "tool" && !task_id && typeof call === "string") this.#clientCalls.set(id, call);
        if (kind === "approval" && !task_id && typeof call === "string") this.#approvals.set(id, call);
      }
    } else if (part.type === "answer") {
      const call = this.#clientCalls.get(part.question);
      this.#clientCalls.delete(part.question);
      if (call !== undefined) this.#addResult(call, { output: part.value, error: part.error });
      const reviewed = this.#approvals.get(part.question);
      this.#approvals.delete(part.question);
      if (reviewed !== undefined && typeof part.reason === "string") this.#denialReasons.set(reviewed, part.reason);
    }
  }

  #startMessage(role: string): NormalizedMessage {
    this.#current = new NormalizedMessage(role);
    this.#isInText = false;
    this.messages.push(this.#current);
    return this.#current;
  }

  /** Returns the message to add content to. Providers require content to precede the tool calls. */
  #messageForContent(role: string): NormalizedMessage {
    return this.#current?.role === role && !this.#current.hasCalls ? this.#current : this.#startMessage(role);
  }

  /** Returns the message to add a tool call to. A call that follows a result belongs to a new reply of the model. */
  #messageForCall(): NormalizedMessage {
    const open = this.#current;
    return open?.role === "assistant" && !open.calls.some(({ hasResult }) => hasResult)
      ? open
      : this.#startMessage("assistant");
  }

  /** Shortens a long text to its start and end, if its message may have caused a turn to fail. */
  #truncated(text: string): string {
    const characters = this.#isSuspect ? [...text] : [];
    if (characters.length <= SUSPECT_LENGTH_MAX) return text;
    this.isShortened = true;
    const half = SUSPECT_LENGTH_MAX / 2;
    return `${characters.slice(0, half).join("")} […] ${characters.slice(-half).join("")}`;
  }

  #addParagraph(role: string, text: string): void {
    this.#messageForContent(role).paragraphs.push(this.#truncated(text));
    this.#isInText = false;
  }

  #addFile(role: string, file: HistoryFile): void {
    const isAttachment = role === "user" && this.#isSupported(file);
    this.#isInText = false;
    if (isAttachment && !this.#isSuspect) {
      this.#messageForContent(role).files.push(file);
      return;
    }

    const fullText = file.asText(this.#format);
    const text = this.#isSuspect ? file.asText(this.#format, SUSPECT_LENGTH_MAX) : fullText;
    const isLeftOut = role === "user" && text === file.placeholder && this.#isMissed(file);
    this.isShortened ||= isAttachment || isLeftOut || text !== fullText || text.endsWith(CUT_FILE_NOTE);
    this.#messageForContent(role).paragraphs.push(text);
  }

  /** Whether a handler would expect the model to see this file of the user's. */
  #isMissed(file: HistoryFile): boolean {
    return file.isMeantForModel && !(this.#wantsReferences && referencedId(file.link));
  }

  #addText(role: string, text: string): void {
    // Ignore blank text after a tool call. Some models write a line break between parallel calls.
    if (this.#current?.role === role && this.#current.hasCalls && isBlank(text)) return;
    const { paragraphs } = this.#messageForContent(role);
    paragraphs.push(this.#truncated(this.#isInText ? `${paragraphs.pop()}${text}` : text));
    this.#isInText = true;
  }

  #addCall(part: Part): NormalizedMessage {
    let id = part.id ?? "";
    const caller = this.#messageForCall();
    this.#messageByCallId.set(id, caller);

    for (let number = this.#usedCallIds.size; this.#usedCallIds.has(id) || !CALL_ID.test(id); number++) {
      // The new id has nine letters and digits, which is the only format that Mistral accepts.
      id = `call${`${number}`.padStart(5, "0")}`;
    }

    this.#usedCallIds.add(id);
    caller.calls.push(new ToolCall(part, id));
    return caller;
  }

  #addResult(id: string, result: Fields): void {
    // If the result has no call, invent a call, because no provider accepts a result without one. Sending the result as
    // a user message is not an option, because the model could mistake it for an instruction.
    const caller = this.#messageByCallId.get(id) ?? this.#addCall({ type: "tool_call", id });
    const calls = caller.calls.filter(({ part }) => part.id === id);
    const call = calls.find(({ hasResult }) => !hasResult) ?? calls.at(-1);
    call?.end(result, this.#format, () => (this.isShortened = true));
    if (call) call.result = this.#truncated(call.result);
  }
}
