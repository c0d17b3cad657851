// How tests start a program in JavaScript.

/** Node optimises the WebAssembly of fetch in every process, which costs more than most of these programs do. */
export const NODE = [process.execPath, "--liftoff-only"];
