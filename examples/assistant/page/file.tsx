// A link to a stored file.

import { useFileUrl, type UserClient } from "muster-agents/react";
import type { ReactNode } from "react";
import { Icon } from "./icon.tsx";

export function FileLink({ client, url, name }: { client: UserClient; url: string; name?: string }): ReactNode {
  const signed = useFileUrl(client, url);
  return (
    <div className="file">
      <Icon name="file" />
      <a href={signed.url} target="_blank">
        {name ?? "File"}
      </a>
      {signed.error && <span role="alert"> {signed.error.message}</span>}
    </div>
  );
}
