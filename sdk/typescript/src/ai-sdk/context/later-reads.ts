// Tells from a handler's source whether the handler depends on a variable that a tool has assigned to.
//
// A replay cannot repeat such an assignment. That is harmless if the variable is a tool's own cache, or if the handler
// reads the variable only before its last wait, because the steps there are recorded. In doubt, the answer is no.

const COMMENT_OR_TEXT = /\/\/.*|\/\*[\s\S]*?\*\/|"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|`(?:\\[\s\S]|[^`\\])*`/g;
const SUBSTITUTION = /\$\{[^}]*\}/g;
/** Any awaited call may be a wait, except for a step. */
const POSSIBLE_WAIT = /\bawait\s+(?![\w$.]*\.step\()[\w$.]+\(/g;

/** `toolSources` are the sources of the tool and of its helpers. */
export function isReadAfterLastWait(name: string, handlerSource: string, toolSources: string[]): boolean {
  let source = handlerSource;
  for (const toolSource of toolSources) source = source.replace(toolSource, "");
  const code = source.replace(COMMENT_OR_TEXT, substitutionsIn);
  const rest = afterLastWait(code);

  const variable = `(?<![\\w$]|[^.]\\.)${name.replaceAll("$", "\\$")}(?![\\w$])`;
  // The handler may give the variable a new value, or have another variable or a parameter with the same name.
  const isRedefined = new RegExp(`${variable}\\s*(\\?\\?|\\|\\||\\)\\s*)?=(?!=)|\\b(let|const)\\s+${variable}`).test(
    rest,
  );
  return !isRedefined && new RegExp(`${variable}(?!\\s*:)`).test(rest);
}

/** Returns the code inside a template literal, and nothing for a comment or another text. */
function substitutionsIn(text: string): string {
  const substitutions = text.startsWith("`") ? (text.match(SUBSTITUTION) ?? []) : [];
  return ` ${substitutions.join(" ")} `;
}

function afterLastWait(code: string): string {
  const lastWait = [...code.matchAll(POSSIBLE_WAIT)].at(-1);
  if (!lastWait) return "";

  let depth = 0;
  for (let index = lastWait.index; index < code.length; index += 1) {
    if (code[index] === "(") depth += 1;
    if (code[index] !== ")") continue;
    depth -= 1;
    if (depth === 0) return code.slice(index + 1);
  }
  return "";
}
