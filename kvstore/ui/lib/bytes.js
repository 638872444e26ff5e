// The web UI holds keys and values as byte strings: one character per byte, as atob() returns them. They can be
// compared, joined and sliced like any string. `text`, `parts`, `escaped` and `unescaped` convert between byte strings
// and the text that the user reads or types.
//
// The escapes are those of `kvctl txn`, which are Go's: \n, \xff, \u202e, \U000e0001, and \\ for a backslash.

const UTF8 =
  "[\\0-\\x7f]|[\\xc2-\\xdf][\\x80-\\xbf]|\\xe0[\\xa0-\\xbf][\\x80-\\xbf]|[\\xe1-\\xec\\xee\\xef][\\x80-\\xbf]{2}" +
  "|\\xed[\\x80-\\x9f][\\x80-\\xbf]|\\xf0[\\x90-\\xbf][\\x80-\\xbf]{2}|[\\xf1-\\xf3][\\x80-\\xbf]{3}" +
  "|\\xf4[\\x80-\\x8f][\\x80-\\xbf]{2}";
const RUNS = new RegExp(`(?:${UTF8}){1,4096}|[^]`, "g"); // valid UTF-8, or one invalid byte

// Characters that are invisible or change how nearby text is displayed: controls, direction marks and unusual spaces.
// The variation selector is exempt, because it only selects the coloured form of an emoji.
const HIDDEN = /[[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]--[ \ufe0f]]/gv;

const LETTERS = { a: 7, b: 8, f: 12, n: 10, r: 13, t: 9, v: 11, "\\": 92, '"': 34, "'": 39 };
const ESCAPE = /\\(?:x([0-9a-f]{2})|u([0-9a-f]{4})|U([0-9a-f]{8})|([abfnrtv\\"']))?/gi;

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const encoder = new TextEncoder();

export const fromBase64 = (text = "") => atob(text);
export const toBase64 = (bytes) => btoa(bytes);

export function array(bytes) {
  const found = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at++) found[at] = bytes.charCodeAt(at);
  return found;
}

/** Return at most `most` bytes, without a partial character at the end. */
export function beginning(bytes, most) {
  return bytes.length > most ? bytes.slice(0, most).replace(/[\xc0-\xff][\x80-\xbf]{0,2}$/, "") : bytes;
}

export function fromArray(bytes) {
  let found = "";
  for (let at = 0; at < bytes.length; at += 8192) found += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return found;
}

/** Encode text as a byte string. */
export const utf8 = (text) => fromArray(encoder.encode(text));

/** Decode a byte string that is known to be UTF-8. */
export const fromUtf8 = (bytes) => decoder.decode(array(bytes));

/** Decode a byte string. Returns null unless it is UTF-8 without invisible characters; newlines and tabs are allowed. */
export function text(bytes) {
  try {
    const found = decoder.decode(array(bytes));
    return found.replace(/[\n\t]+/g, "").search(HIDDEN) < 0 ? found : null;
  } catch {
    return null;
  }
}

/** Return the first key after all keys with this prefix; "\0" means no end, as in the API. */
export function prefixEnd(prefix) {
  const kept = prefix.replace(/\xff+$/, "");
  return kept ? kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1) : "\0";
}

/** Split bytes into [text, false] and [escapes, true] pieces for display. The characters in `plain` are not escaped. */
export function parts(bytes, plain = "") {
  const found = [];
  const add = (piece, isEscape) => {
    const last = found.at(-1);
    if (last?.[1] === isEscape) last[0] += piece;
    else if (piece) found.push([piece, isEscape]);
  };
  for (const run of bytes.match(RUNS) ?? []) {
    if (run.length === 1 && run > "\x7f") {
      add(hex("\\x", run.charCodeAt(0), 2), true);
      continue;
    }
    const shown = decoder.decode(array(run));
    let at = 0;
    for (const { 0: character, index } of shown.matchAll(HIDDEN)) {
      if (plain.includes(character)) continue;
      add(shown.slice(at, index), false);
      add(escapeOf(character), true);
      at = index + character.length;
    }
    add(shown.slice(at), false);
  }
  return found;
}

/** Return text that `unescaped` turns back into the same bytes. */
export function escaped(bytes, plain = "") {
  return parts(bytes, plain)
    .map(([piece, isEscape]) => (isEscape ? piece : piece.replaceAll("\\", "\\\\")))
    .join("");
}

/** Return the bytes of text with escapes. Throws an Error for an invalid escape. */
export function unescaped(typed) {
  let found = "";
  let at = 0;
  for (const match of typed.matchAll(ESCAPE)) {
    found += utf8(typed.slice(at, match.index)) + unescapedOne(match, typed);
    at = match.index + match[0].length;
  }
  return found + utf8(typed.slice(at));
}

/** Return the bytes of a search text. Escapes are decoded if all are valid, so that binary keys can be found. */
export function wanted(typed) {
  try {
    return unescaped(typed);
  } catch {
    return utf8(typed);
  }
}

function unescapedOne([all, byte, short, long, letter], typed) {
  if (byte) return String.fromCharCode(parseInt(byte, 16));
  if (letter && letter in LETTERS) return String.fromCharCode(LETTERS[letter]);
  const code = parseInt(short ?? long, 16);
  if (code <= 0x10ffff && !(code >= 0xd800 && code < 0xe000)) return utf8(String.fromCodePoint(code));
  const start = typed.slice(typed.indexOf(all)).slice(0, Math.max(2, all.length));
  throw new Error(`${start} is not a valid escape. Write \\\\ for a backslash and \\xff for a byte.`);
}

function escapeOf(character) {
  const code = character.codePointAt(0);
  const letter = { 9: "\\t", 10: "\\n", 13: "\\r" }[code];
  return letter ?? (code < 0x80 ? hex("\\x", code, 2) : code < 0x10000 ? hex("\\u", code, 4) : hex("\\U", code, 8));
}

function hex(start, code, digits) {
  return start + code.toString(16).padStart(digits, "0");
}
