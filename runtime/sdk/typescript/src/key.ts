// Keys of several fields, and the order in which the nodes keep keys and names.

import { DataError } from "./errors.js";

export const KEY_FIELDS_MAX = 8;

/** A field of a key. A number must be an integer. */
export type KeyPart = string | number | bigint;

/** A key, the value of its only field, or the fields of a composite key. */
export type Key = KeyPart | readonly KeyPart[];

/**
 * Joins fields into a composite key, separated by `/`. In a field, `%` becomes `%25` and `/` becomes `%2F`.
 *
 * @throws {DataError} if a field is neither a string nor an integer.
 */
export function joinKey(parts: readonly KeyPart[]): string {
  const escape = (part: KeyPart) => {
    if (!isKeyPart(part)) throw new DataError("a field of a key must be a string or an integer");
    return String(part).replaceAll("%", "%25").replaceAll("/", "%2F");
  };
  return parts.map(escape).join("/");
}

/** Splits a composite key into strings: `const [seller, order] = splitKey(cx.key)`. */
export function splitKey(key: string): string[] {
  return key.split("/").map((part) => part.replaceAll("%2F", "/").replaceAll("%25", "%"));
}

export function keyText(key: Key): string {
  return Array.isArray(key) ? joinKey(key) : String(key);
}

/** The text that begins all keys with this text, or with these first fields. */
export function prefixText(prefix: Key): string {
  return typeof prefix === "string" ? prefix : joinKey([prefix, ""].flat());
}

export function isKeyPart(value: unknown): value is KeyPart {
  return typeof value === "string" || typeof value === "bigint" || Number.isSafeInteger(value);
}

/** Compares texts by their UTF-8 bytes. The operator `<` compares UTF-16, which puts an emoji before U+E000. */
export function compareUtf8(left: string, right: string): number {
  const length = Math.min(left.length, right.length);
  for (let index = 0; index < length; index++) {
    if (left.charCodeAt(index) !== right.charCodeAt(index))
      return left.codePointAt(index)! - right.codePointAt(index)!;
  }
  return left.length - right.length;
}

/** The first text after a text. */
export function successor(text: string): string {
  return `${text}\0`;
}

/** The first text after all texts with a prefix, if there is one. */
export function endOfPrefix(prefix: string): string | undefined {
  const characters = [...prefix.replace(/\u{10ffff}+$/u, "")];
  const last = characters.pop()?.codePointAt(0);
  if (last === undefined) return undefined;
  // Surrogates are no characters.
  return characters.join("") + String.fromCodePoint(last === 0xd7ff ? 0xe000 : last + 1);
}
