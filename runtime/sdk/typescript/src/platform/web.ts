// The exports of `node.ts` for a runtime that has only the APIs of the web. They suffice for a client.

const BASE64_CHUNK_BYTES = 8_192;

const utf8 = new TextEncoder();

export function builtin(name: string): never {
  throw new TypeError(
    `this runtime has no ${name}; a Client works here, but services and files need Node.js, Bun or Deno`,
  );
}

/** Some edge runtimes have a `process` with nothing but the variables. */
export const env = globalThis.process?.env ?? {};

export const { setTimeout, clearTimeout } = globalThis;

export function setImmediate(run: () => void): void {
  setTimeout(run);
}

export const afterMicrotasks = setImmediate;

export function inspect(value: unknown): string {
  return String(value);
}

/** Compares the values that schemas make of JSON. */
export function isDeepStrictEqual(left: unknown, right: unknown): boolean {
  if (Object.is(left, right)) return true;
  if (typeof left !== "object" || typeof right !== "object" || !left || !right) return false;
  if (Object.getPrototypeOf(left) !== Object.getPrototypeOf(right)) return false;
  if (left instanceof Date) return Object.is(Number(left), Number(right));
  if (left instanceof Set || left instanceof Map)
    return isDeepStrictEqual([...left], [...(right as Iterable<unknown>)]);
  const fields = Object.entries(left);
  return (
    fields.length === Object.keys(right).length &&
    fields.every(
      ([name, value]) =>
        Object.hasOwn(right, name) && isDeepStrictEqual(value, Reflect.get(right, name)),
    )
  );
}

export function randomUUID(): string {
  return crypto.randomUUID();
}

export async function sha256(text: string): Promise<string> {
  const digest = new Uint8Array(await crypto.subtle.digest("SHA-256", utf8.encode(text)));
  return Array.from(digest, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

export function readClock(): number {
  return globalThis.performance?.now() ?? Date.now();
}

export function utf8Length(text: string): number {
  return utf8.encode(text).length;
}

export function toBase64(bytes: Uint8Array): string {
  let text = "";
  for (let start = 0; start < bytes.length; start += BASE64_CHUNK_BYTES)
    text += String.fromCharCode(...bytes.subarray(start, start + BASE64_CHUNK_BYTES));
  return btoa(text);
}

export function programName(): string {
  return "edge";
}
