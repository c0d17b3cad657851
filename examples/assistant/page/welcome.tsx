// The first screen of an empty chat.

import type { ReactNode } from "react";
import { Icon } from "./icon.tsx";

const SUGGESTIONS = [
  { icon: "refund", text: "Refund my teapot", hint: "Our staff review the request while you keep chatting." },
  { icon: "bag", text: "Buy a kettle", hint: "We ship your order as soon as you have paid." },
  { icon: "search", text: "Research green tea", hint: "Thirty sub-agents write a report in the background." },
  {
    icon: "clock",
    text: "Remind me in 10 seconds to stretch",
    hint: "The reminder appears in this chat, even if you reload the page.",
  },
] as const;

/** Greets the user and suggests messages. Clicking a suggestion sends it. */
export function Welcome({ send }: { send: (text: string) => void }): ReactNode {
  return (
    <div className="welcome">
      <h2>How can I help?</h2>
      <p>I can take orders, arrange refunds, research a topic and set reminders.</p>
      <div role="group" aria-label="Suggestions">
        {SUGGESTIONS.map(({ icon, text, hint }) => (
          <button key={text} onClick={() => send(text)}>
            <Icon name={icon} />
            <b>{text}</b>
            <small>{hint}</small>
          </button>
        ))}
      </div>
    </div>
  );
}
