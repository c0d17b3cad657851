// The form for writing a message and attaching files.

import { type ChangeEvent, type ReactNode, useRef, useState } from "react";
import { Icon } from "./icon.tsx";

interface Props {
  send: (text: string, files: File[]) => void;
  /** Stops the current upload or answer. Undefined when there is nothing to stop. */
  stop?: () => void;
}

/** Collects the text and the attachments of the next message. */
export function Composer({ send, stop }: Props): ReactNode {
  const [files, setFiles] = useState<File[]>([]);
  const picker = useRef<HTMLInputElement>(null);
  const attach = ({ target }: ChangeEvent<HTMLInputElement>): void => {
    setFiles([...files, ...Array.from(target.files ?? [])]);
    // Without this reset, choosing the same file again would not fire a change event.
    target.value = "";
  };
  const submit = (form: FormData): void => {
    const text = String(form.get("text")).trim();
    if (text || files.length > 0) send(text, files);
    setFiles([]);
  };
  return (
    <form className="composer" action={submit}>
      <ul aria-label="Attachments">
        {files.map((file, index) => (
          <li key={index}>
            <Icon name="file" />
            <span>{file.name}</span>
            <button
              type="button"
              className="plain"
              aria-label={`Remove ${file.name}`}
              onClick={() => setFiles(files.toSpliced(index, 1))}
            >
              <Icon name="close" />
            </button>
          </li>
        ))}
      </ul>
      <input ref={picker} type="file" multiple hidden onChange={attach} />
      <button
        type="button"
        className="plain"
        aria-label="Attach files"
        title="Attach files"
        onClick={() => picker.current?.click()}
      >
        <Icon name="attach" />
      </button>
      <input name="text" aria-label="Message" placeholder="Write a message" autoComplete="off" autoFocus />
      {stop && (
        <button type="button" aria-label="Stop" title="Stop" onClick={stop}>
          <Icon name="stop" />
        </button>
      )}
      <button className="main" aria-label="Send" title="Send">
        <Icon name="send" />
      </button>
    </form>
  );
}
