// Works out whether a request from assistant-ui edits a message, regenerates an answer, or continues an older branch.
// Each edit or regeneration starts a new branch of the conversation. A request contains only the messages of the
// visible branch, so it is compared with assistant-ui's tree of all messages.
//
// A turn is the task that answers one message of a conversation.

import { type RunMessage, TASK_ID } from "../ag-ui/endpoint.js";
import { InvalidRequest } from "../client/errors.js";

export interface TreeNode {
  parentId: string | null;
  message: RunMessage & { status?: { type: string } };
}

export class Branches {
  readonly #messages: RunMessage[];
  readonly #children = new Map<string | null, TreeNode["message"][]>();
  /** The parent id of each message in the request. */
  readonly #parents = new Map<string, string | null>();
  /** The id of the request's last message that is also in the tree. */
  #lastKnownId: string | null = null;

  /** `tree` lists siblings oldest first, and may not contain the newest message yet. */
  constructor(messages: RunMessage[], tree: TreeNode[]) {
    this.#messages = messages;
    const parents = new Map(tree.map(({ message, parentId }) => [message.id, parentId]));
    for (const { message, parentId } of tree) {
      this.#children.set(parentId, [...(this.#children.get(parentId) ?? []), message]);
    }

    for (const { id, role } of messages) {
      const parent = parents.get(id);
      if (parent !== undefined) this.#lastKnownId = id;
      if (parent !== undefined || role === "user") {
        this.#parents.set(id, parent === undefined ? this.#lastKnownId : parent);
      }
    }
  }

  /**
   * Returns the messages, with each edited message under its original id. When the user edits a message, assistant-ui
   * gives the new version a new id. But the server recognises an edit only if the id stays the same.
   */
  withOriginalIds(): RunMessage[] {
    return this.#messages.map((message) => {
      const original =
        message.role === "user" ? this.#siblings(message).find(({ role }) => role === "user") : undefined;
      return original ? { ...message, id: original.id } : message;
    });
  }

  /**
   * Detects a request to regenerate only the end of an answer. Muster cannot do that, so the whole answer must be
   * regenerated instead. Returns the id of the user message that led to the answer.
   */
  regeneratedTurn(): string | undefined {
    if (this.#messages.at(-1)?.role === "user" || this.#lastKnownId === null) return undefined;
    const isAnswered = ({ role, status }: TreeNode["message"]): boolean =>
      role === "assistant" && status?.type !== "running";
    if (!this.#children.get(this.#lastKnownId)?.some(isAnswered)) return undefined;
    return this.#messages.findLast(({ role }) => role === "user")?.id;
  }

  /** If a new message continues a branch other than the newest, returns the task id of that branch's last turn. */
  olderHead(): string | undefined {
    const last = this.#messages.at(-1);
    if (last?.role !== "user") return undefined;

    const replacesTurn =
      this.#siblings(last).some(({ id, role }) => id !== last.id && role === "user") ||
      this.#children.get(last.id)?.some(({ status }) => status?.type !== "running");

    const earlier = this.#messages.slice(0, -1);
    const isOlder = (message: RunMessage): boolean => (this.#siblings(message).at(-1) ?? message).id !== message.id;
    if (replacesTurn || !earlier.some(isOlder)) return undefined;

    const answer = earlier.slice(earlier.findLastIndex(({ role }) => role === "user") + 1);
    const task = answer.map(({ id }) => TASK_ID.exec(id)?.[0]).find(Boolean);
    if (task) return task;

    throw new InvalidRequest(
      "The conversation cannot continue from this answer, because the answer has no task id. " +
        "Regenerate the answer, and send your message again.",
      "unknown_branch",
    );
  }

  #siblings({ id }: RunMessage): TreeNode["message"][] {
    const parent = this.#parents.get(id);
    return parent === undefined ? [] : (this.#children.get(parent) ?? []);
  }
}
