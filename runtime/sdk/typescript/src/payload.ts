// The payload of a delivered event: its exact bytes, and the data that its handler gets.

import { DataError } from "./errors.js";
import { type Json, copy, parse, stringify } from "./json.js";
import type { LeasedEvent, StoredEvent } from "./protocol.js";
import { type Schema, decode, tryValidate } from "./schema.js";

type Content = Pick<StoredEvent, "data" | "data_base64"> & { headers?: StoredEvent["headers"] };

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]/g;
/** The fields of an event are inside the response, its list of events, and the event. */
const EVENT_DEPTH = 3;

const utf8 = new TextDecoder("utf-8", { fatal: true });

/** Parsing loses the spelling of JSON, so the events keep the text of their lease. Only `cx.payload` searches it. */
export function linkToText(events: LeasedEvent[], leaseText: string): void {
  let texts: string[] | undefined;
  events.forEach((event, index) => {
    event.dataText = () => (texts ??= dataTexts(leaseText))[index]!;
  });
}

export function bytesOf({ data, data_base64, dataText }: LeasedEvent): Buffer {
  if (data_base64 !== undefined) return Buffer.from(data_base64, "base64");
  return Buffer.from(dataText?.() ?? stringify(data));
}

/** Whether the event has no payload, and deletes its key at Kafka. */
export function isTombstone({ data_base64, headers = [] }: Content): boolean {
  return data_base64 === "" && headers.some(([name]) => name === "kafka-tombstone");
}

/** The data for a handler. The node has decided by the content type whether the payload counts as JSON. */
export function dataOf(event: Content, schema: Schema | undefined): unknown {
  const { data, data_base64 } = event;
  if (data !== null || data_base64 === undefined)
    return schema ? decode(schema, data, "data") : copy(data);
  const bytes = Buffer.from(data_base64, "base64");
  if (!schema) return bytes;
  if (isTombstone(event) && tryValidate(schema, null) === null) return null;
  return decode(schema, parseBytes(bytes), "data");
}

/** A schema says that JSON is expected, even if the publisher has named another content type. */
function parseBytes(bytes: Buffer): Json {
  try {
    return parse(utf8.decode(bytes)) as Json;
  } catch {
    throw new DataError("data: the payload is not JSON");
  }
}

/** The text of the field `data` of each event in a lease. */
function dataTexts(leaseText: string): string[] {
  const texts: string[] = [];
  let depth = 0;
  let previous = "";
  let start: number | undefined;
  for (const { 0: token, index } of leaseText.matchAll(TOKEN)) {
    if (depth === EVENT_DEPTH && token === ":" && previous === '"data"') start = index + 1;
    if (depth === EVENT_DEPTH && start !== undefined && (token === "," || token === "}")) {
      texts.push(leaseText.slice(start, index));
      start = undefined;
    }
    if (token === "{" || token === "[") depth += 1;
    if (token === "}" || token === "]") depth -= 1;
    previous = token;
  }
  return texts;
}
