// How tests start a program in JavaScript.

/** Node 20 optimises the WebAssembly of fetch in every process, which costs more than most of these programs do. */
export const NODE_FLAGS = ["--liftoff-only"];

export const NODE = [process.execPath, ...NODE_FLAGS];
