// The pages' own tool. It counts its calls across reloads, and waits for the promise `locating` if a test sets one.

export const LOCATE = {
  name: "locate",
  async run() {
    sessionStorage.located = Number(sessionStorage.located ?? 0) + 1;
    await globalThis.locating;
    return "Lisbon";
  },
};
