// Find the join code in whatever a player typed, pasted or opened. The alphabet is that of rules/join_codes.py.

const CODE = /^(?!.*(.).*\1)[ABCDFGHJKLMNPQRSTUVWXYZ346789]{4}$/;
/** The path of a link, which may lack its scheme or be part of a longer message. */
const LINK_PATH = /(?:\/\/[^\s/]+|[^\s/]+[.:][^\s/]+)\/([^\s?#]*)/;

/** Return the code in `text`, or null. The text may be a link, and may contain spaces and punctuation. */
export function codeIn(text) {
  const code = (LINK_PATH.exec(text)?.[1] ?? text).replace(/%[0-9a-f]{2}/gi, "").normalize("NFKC").replace(/[^a-z0-9]/gi, "").toUpperCase();
  return CODE.test(code) ? code : null;
}

/** Return the code in the page's address, or null. */
export function linkedCode() { return codeIn(location.href); }

/** Whether the page's address was meant to be a join link, but has no valid code. */
export function isBrokenLink() { return !["/", "/index.html"].includes(location.pathname) && !linkedCode(); }
