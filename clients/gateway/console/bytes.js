// Conversions between bytes, text, base64 and the syntax of names on the command line.

export const utf8 = (text) => new TextEncoder().encode(text);

export const fromBase64 = (base64) => Uint8Array.from(atob(base64), (it) => it.charCodeAt());

export const toBase64 = (bytes) =>
  btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

export const percentEncode = (bytes) =>
  Array.from(bytes, (byte) => `%${byte.toString(16).padStart(2, "0")}`).join("");

/** Returns the bytes as text, or null if a text area would change or hide some of them. */
export function editableText(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return /[^\P{Cc}\t\n]/u.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** Returns the bytes of a name. In one that starts with `%%`, each `%XX` is a byte. */
export function parseName(name) {
  if (name === "%%") return new Uint8Array();
  if (!/^%%.*%[\da-f]{2}/i.test(name)) return utf8(name);
  const parts = name.slice(2).split(/%([\da-f]{2})/i);
  return Uint8Array.from(parts.flatMap((it, at) => (at % 2 ? parseInt(it, 16) : [...utf8(it)])));
}
