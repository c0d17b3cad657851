// The entry point. It renders either the chat page or the staff page.

import { UserClient } from "muster-agents/react";
import { type ReactNode, StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";
import { fromBackend } from "./backend.ts";
import { Chat } from "./chat.tsx";
import { Conversations } from "./conversations.tsx";
import { Icon } from "./icon.tsx";
import { Staff } from "./staff.tsx";

const query = new URLSearchParams(location.search);
const user = query.get("user") ?? "acme-1";
const time_zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
const session = (): Promise<{ url: string; token: string; users: string[] }> =>
  fromBackend(`/session?${new URLSearchParams({ user, time_zone })}`);

const { url, users } = await session();
const client = new UserClient({ url, token: async () => (await session()).token });

function Chats(): ReactNode {
  const [id, setId] = useState(query.get("chat") ?? "main");
  const [isListShown, setListShown] = useState(false);
  const open = (chat: string): void => {
    history.replaceState(null, "", `?${new URLSearchParams({ user, chat })}`);
    setId(chat);
    setListShown(false);
  };
  return (
    <>
      <header>
        <button
          className="plain menu"
          aria-label="Chats"
          aria-expanded={isListShown}
          onClick={() => setListShown(!isListShown)}
        >
          <Icon name={isListShown ? "close" : "menu"} />
        </button>
        <h1>Tea shop</h1>
        <select
          aria-label="User"
          value={user}
          onChange={({ target }) => location.assign(`?${new URLSearchParams({ user: target.value })}`)}
        >
          {users.map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
        <a className="button" href="?staff" target="staff">
          Staff
        </a>
      </header>
      <Conversations client={client} current={id} isExpanded={isListShown} open={open} />
      <Chat client={client} id={id} />
    </>
  );
}

function StaffPage(): ReactNode {
  return (
    <>
      <header>
        <h1>Tea shop staff</h1>
        <a className="button" href="/">
          Chat
        </a>
      </header>
      <Staff />
    </>
  );
}

createRoot(document.querySelector("#page")!).render(
  <StrictMode>{query.has("staff") ? <StaffPage /> : <Chats />}</StrictMode>,
);
