// Keeps credentials out of the copy of an error. The errors of HTTP clients often contain the whole request, including
// its `Authorization` header, and anyone who may read a task's records could read the copy.

const SECRET_WORDS = "authorization|cookie|password|passwd|passphrase|secret|credential|connectionstring";
const SECRET_ENDINGS = "(api|access|private|signing|subscription)key|token|signature|jwt";
const SECRET_FIELD = new RegExp(`${SECRET_WORDS}|(${SECRET_ENDINGS})$|^(auth|bearer|pass|pwd|rawheaders|rawtrailers)$`);
/** Providers choose their own names for the headers and query parameters that carry a key. */
const SECRET_PARAMETER = /auth|key|token|session|^sig$/;

/** A URL's user and password. */
const USER_INFO = /(:\/\/)[^\s/@"']{1,512}@/g;
const QUERY_PARAMETER = /([?&])([\w.-]{1,64})=[^\s&#"']+/g;
const AUTHORIZATION = /\b(Bearer|Basic) (?=[\w.~+/=-]{0,64}[\d=_.-]|[\w+/]{16})[\w.~+/=-]{6,}/g;

const normalized = (name: string): string => name.toLowerCase().replace(/[^a-z]/g, "");

export const isSecretField = (name: string): boolean => SECRET_FIELD.test(normalized(name));

/** Whether a header or a query parameter may carry a credential. Rate limit headers only count tokens. */
export function isSecretParameter(name: string): boolean {
  const letters = normalized(name);
  return !letters.includes("ratelimit") && (SECRET_FIELD.test(letters) || SECRET_PARAMETER.test(letters));
}

/** Replaces the credentials in a text, such as the password in a URL. */
export function withoutSecrets(text: string): string {
  return text
    .replace(USER_INFO, "$1redacted@")
    .replace(QUERY_PARAMETER, (parameter, separator: string, name: string) =>
      isSecretParameter(name) ? `${separator}${name}=redacted` : parameter,
    )
    .replace(AUTHORIZATION, "$1 redacted");
}
