// Shows and edits the payload of an event. It is text throughout, and only white space ever changes.

import { brief } from './format.js';
import { compact, fieldsOf, indent, jsonError } from './json.js';

/**
 * `null` is a payload too, so `data` does not tell.
 * @param {Partial<Api.Event>} event
 */
export const hasJson = (event) => event.data_base64 === undefined;

const TOMBSTONE = 'tombstone: the key is deleted';

/** @param {Api.Event} event */
const isTombstone = (event) =>
  event.data_base64 === '' && (event.headers ?? []).some(([name]) => name === 'kafka-tombstone');

/** @param {Api.Event} event */
export function payloadBlock(event) {
  if (isTombstone(event)) return TOMBSTONE;
  return hasJson(event) ? indent(event.data) : event.data_base64;
}

/** @param {Api.Event} event */
export function payloadLine(event) {
  if (isTombstone(event)) return TOMBSTONE;
  return hasJson(event) ? compact(event.data) : `not JSON; in base64: ${event.data_base64}`;
}

const isString = (text) => text.startsWith('"');
const isId = (text) => /^"[0-9a-f-]{30,}"$/.test(text);
const unquote = (text) => text.slice(1, -1);

/**
 * A payload in few words: the values that people recognise, or its ids if there is nothing else.
 * @param {Api.Event} event
 */
export function summary(event) {
  if (isTombstone(event)) return 'tombstone';
  if (!hasJson(event)) return 'not JSON';
  const line = compact(event.data);
  const fields = fieldsOf(line);
  if (!fields?.length) return line;
  const plain = fields.filter(([, value]) => !isId(value));
  const parts = plain.length
    ? plain.map(([name, value]) => (isString(value) ? unquote(value) : `${unquote(name)} ${value}`))
    : fields.map(([name, value]) => `${unquote(name)} ${brief(unquote(value))}`);
  return parts.join(', ');
}

/**
 * A JSON payload in an editor, whose content is `text`. A payload without white space is indented
 * for editing and loses that indentation again, so an edit changes only the bytes that were typed.
 */
export class PayloadDraft {
  constructor(original) {
    this.isIndented = compact(original) === original;
    // A text area has no other line ends.
    this.initial = this.isIndented ? indent(original) : original.replace(/\r\n?/g, '\n');
    this.text = this.initial;
  }

  get isEdited() {
    return this.text !== this.initial;
  }

  /** Why the text is not JSON, or null. */
  get error() {
    return jsonError(this.text);
  }

  /** The text to send. Only valid without an error. */
  get payload() {
    const text = this.text.trim();
    return this.isIndented && indent(text) === text ? compact(text) : text;
  }
}
