// What the library needs of Node.js, Bun or Deno. The import `#platform` is this file there, and `web.ts` elsewhere.
//
// No file that `tidings` loads imports a `node:` module, because that would fail in an edge runtime and in a bundle
// that is an ES module.

/** A module of Node.js. Call it only in code that a publisher does not need. */
export const builtin: typeof process.getBuiltinModule = process.getBuiltinModule;

export const env: Readonly<Record<string, string | undefined>> = process.env;

/** The real timers, also while a test of the program fakes the global ones. */
export const { setTimeout, clearTimeout, setImmediate } = builtin("node:timers");

/** Call it in a microtask. Only Node.js promises that a tick then waits for all the others. */
export const afterMicrotasks: (run: () => void) => unknown =
  process.versions.bun || process.versions.deno ? setImmediate : process.nextTick;

export const { inspect, isDeepStrictEqual } = builtin("node:util");

const { randomUUID, hash } = builtin("node:crypto");

export { randomUUID };

/** In hex. It is asynchronous on the web, so code that a client runs must await it. */
export function sha256(text: string): string {
  return hash("sha256", text, "hex");
}

const { hrtime } = process;

export function readClock(): number {
  const time = hrtime();
  return time[0] * 1e3 + time[1] / 1e6;
}

export function utf8Length(text: string): number {
  return Buffer.byteLength(text);
}

export function toBase64(bytes: Uint8Array): string {
  return Buffer.from(bytes).toString("base64");
}

/** Many programs have a main file with the same name, so their package or working directory tells them apart. */
export function programName(): string {
  const { basename, parse } = builtin("node:path");
  const { name } = parse(process.argv[1] ?? "node");
  if (!["index", "main", "app", "server"].includes(name)) return name;
  return basename(env.npm_package_name ?? process.cwd()) || name;
}
