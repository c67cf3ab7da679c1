// Log lines, on standard error or in the logger of the program.

import { env } from "#platform";
import { traceOf } from "./errors.js";

const LEVELS = ["trace", "debug", "info", "warn", "error", "off"];
/** What a terminal would obey. JSON escapes only some of it. */
const CONTROLS = /(?![\t\n])[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu;

type Level = "debug" | "info" | "warn" | "error";
type Fields = Record<string, unknown>;

/**
 * Receives the library's log lines. A pino or Fastify logger works, and so does `console`. A failure's log line carries
 * the thrown error in its `err` field.
 */
export type Logger = Record<Level, (fields: Fields, message: string) => void>;

/** Writes lines that name the service and, in a handler, the event. */
export type Log = Record<Level, (message: string, fields?: Fields) => void>;

function forEachLevel<T>(make: (level: Level) => T): Record<Level, T> {
  return { debug: make("debug"), info: make("info"), warn: make("warn"), error: make("error") };
}

export function logWith(logger: Logger, context: Fields): Log {
  return forEachLevel<Log[Level]>(
    (level) => (message, fields) => logger[level]({ ...context, ...fields }, message),
  );
}

/** Writes to standard error, as `TIDINGS_LOG__LEVEL` and `TIDINGS_LOG__FORMAT` say. */
export function defaultLogger(defaultLevel: Level = "info"): Logger {
  const directives = env.TIDINGS_LOG__LEVEL?.split(",") ?? [];
  const lowest = directives.find((directive) => LEVELS.includes(directive)) ?? defaultLevel;
  const format = env.TIDINGS_LOG__FORMAT === "json" ? jsonLine : textLine;
  return forEachLevel<Logger[Level]>((level) => (fields, message) => {
    if (LEVELS.indexOf(level) < LEVELS.indexOf(lowest)) return;
    const line = format(new Date().toISOString(), level.toUpperCase(), message, fields);
    console.error(line.replace(CONTROLS, escaped));
  });
}

function escaped(character: string): string {
  return `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
}

function jsonLine(timestamp: string, level: string, message: string, fields: Fields): string {
  return show({ timestamp, level, fields: { message, ...fields } });
}

function textLine(timestamp: string, level: string, message: string, fields: Fields): string {
  const pairs = Object.entries(fields).filter(([, value]) => value !== undefined);
  const words = pairs.map(([name, value]) => `${name}=${show(value)}`);
  return [timestamp, level.padStart(5), message, ...words].join(" ");
}

function show(value: unknown): string {
  try {
    return JSON.stringify(value, (_, part: unknown) => {
      if (part instanceof Error) return traceOf(part);
      return typeof part === "bigint" ? String(part) : part;
    });
  } catch (error) {
    // A log line must not fail its handler.
    return JSON.stringify(String(error));
  }
}
