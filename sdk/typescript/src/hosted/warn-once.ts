export { warnOnce } from "../client/warn-once.js";
