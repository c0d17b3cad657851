// The list of the user's conversations. It updates when another device or the assistant changes a conversation.

import { useConversations, type UserClient } from "muster-agents/react";
import { type MouseEvent, type ReactNode, useState } from "react";
import { report } from "./backend.ts";
import { Icon } from "./icon.tsx";

interface Props {
  client: UserClient;
  current: string;
  /** Whether the list is shown on a phone. Wider screens always show the list. */
  isExpanded: boolean;
  open: (name: string) => void;
}

export function Conversations({ client, current, isExpanded, open }: Props): ReactNode {
  const [search, setSearch] = useState("");
  const list = useConversations(client, { search });
  const follow = (event: MouseEvent, name: string): void => {
    event.preventDefault();
    open(name);
  };
  const rename = (name: string, old: string): void => {
    const title = prompt("Title", old);
    if (title) list.rename(name, title).catch(report);
  };
  const remove = (name: string): void => {
    if (confirm("Delete this chat, with its jobs and reminders?")) list.remove(name).catch(report);
  };
  return (
    <nav className={isExpanded ? "open" : undefined} aria-busy={list.isLoading}>
      <button className="main" onClick={() => open(crypto.randomUUID())}>
        New chat
      </button>
      <input
        type="search"
        placeholder="Search chats"
        value={search}
        onChange={(event) => setSearch(event.target.value)}
      />
      <ul>
        {list.conversations.map(({ name, title }) => (
          <li key={name}>
            <a href="" aria-current={name === current} onClick={(event) => follow(event, name)}>
              {name === "digest" ? "Daily digest" : title || "Untitled"}
            </a>
            <button className="plain" aria-label="Rename" onClick={() => rename(name, title)}>
              <Icon name="edit" />
            </button>
            <button className="plain" aria-label="Delete" onClick={() => remove(name)}>
              <Icon name="close" />
            </button>
          </li>
        ))}
      </ul>
      {!list.isLoading && list.conversations.length === 0 && <p>{search ? "No chats match." : "No chats yet."}</p>}
      {list.hasMore && <button onClick={list.loadMore}>More</button>}
      {list.error && !list.isReconnecting && <p role="alert">{list.error.message}</p>}
    </nav>
  );
}
