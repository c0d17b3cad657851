// An `AttachmentAdapter` for assistant-ui. It uploads a file to Muster, so that the message contains only a reference.

import { randomKey } from "../client/values.js";
import type { UserClient } from "../react/user-client.js";

interface PendingAttachment {
  id: string;
  type: string;
  name: string;
  contentType: string;
  file: Blob & { name: string };
  status: object;
}

export function attachmentAdapter(client: UserClient): object {
  return {
    accept: "*",
    add: ({ file }: Pick<PendingAttachment, "file">): Promise<PendingAttachment> =>
      Promise.resolve({
        id: randomKey(),
        type: file.type.startsWith("image/") ? "image" : "document",
        name: file.name,
        contentType: file.type,
        file,
        status: { type: "requires-action", reason: "composer-send" },
      }),
    remove: (): Promise<void> => Promise.resolve(),
    async send(pending: PendingAttachment): Promise<object> {
      const { url, mediaType, filename } = await client.upload(pending.file);
      const part = { type: "file", data: url, sourceType: "url", mimeType: mediaType, filename };
      return { ...pending, status: { type: "complete" }, content: [part] };
    },
  };
}
