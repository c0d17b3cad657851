// Line icons. They are decorative, so the surrounding control provides the accessible name.

import type { ReactNode } from "react";

const PATHS = {
  attach: "M18 8v8a6 6 0 0 1-12 0V6a4 4 0 0 1 8 0v10a2 2 0 0 1-4 0V8",
  bag: "M5 8h14l1 13H4zM9 11V6a3 3 0 0 1 6 0v5",
  clock: "M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0M12 7v5l3 2",
  close: "M6 6l12 12M18 6L6 18",
  edit: "M4 20l1-5L16 4l4 4L9 19z",
  file: "M6 3h8l5 5v13H6zM14 3v5h5",
  menu: "M4 6h16M4 12h16M4 18h16",
  refund: "M8 4L4 8l4 4M4 8h10a6 6 0 0 1 0 12H8",
  search: "M3 10a7 7 0 1 0 14 0a7 7 0 1 0-14 0M15 15l6 6",
  send: "M12 20V5M5 11l7-7l7 7",
  stop: "M7 7h10v10H7z",
};

/** An icon in the colour of the surrounding text. */
export function Icon({ name }: { name: keyof typeof PATHS }): ReactNode {
  return (
    <svg className="icon" viewBox="0 0 24 24" aria-hidden="true">
      <path d={PATHS[name]} />
    </svg>
  );
}
