// JSON without loss. Payloads stay text: JavaScript values would round big integers, turn 2.0 into 2,
// sort keys that are numbers, drop repeated keys and rewrite escapes.

/** A string, a punctuation mark, or any other value of a valid JSON text. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
/** The fields with the JSON of users, by the field of the response that holds their object. */
const PAYLOAD_FIELDS = new Map([
  ['event', ['data']],
  ['events', ['data']],
  ['original', ['data']],
  ['keys', ['state']],
  ['entries', ['value']],
  ['changes', ['value']],
  ['state', ['value']],
  ['items', ['data', 'reply']],
  ['steps', ['result']],
  ['timeline', ['value']],
  ['signals', ['data']],
  [null, ['context', 'input', 'result']],
]);
/** Deeper levels are not indented further, or the size of the text could grow quadratically. */
const INDENT_LEVELS_MAX = 32;

const opens = (token) => token === '{' || token === '[';
const closes = (token) => token === '}' || token === ']';

/** A valid JSON text that is shown and sent as it is. In arithmetic, a number is rounded as usual. */
export class JsonText {
  constructor(text) {
    this.text = text;
  }

  toString() {
    return this.text;
  }

  valueOf() {
    return Number(this.text);
  }
}

/** Reads a valid JSON text from left to right. */
class Reader {
  constructor(text) {
    this.text = text;
    this.tokens = text.matchAll(TOKEN);
    this.next = this.tokens.next().value;
  }

  take() {
    const [token] = this.next;
    this.end = this.next.index + token.length;
    this.next = this.tokens.next().value;
    return token;
  }

  /** The text of the next value. */
  valueText() {
    const start = this.next.index;
    let depth = 0;
    do {
      const token = this.take();
      depth += Number(opens(token)) - Number(closes(token));
    } while (depth > 0);
    return this.text.slice(start, this.end);
  }

  /** Reads an object or array. `read` takes each value, and gets the token of its name in an object. */
  members(read) {
    const isObject = this.take() === '{';
    const members = [];
    while (!closes(this.next[0])) {
      if (members.length) this.take(); // The comma.
      const name = isObject ? this.take() : null;
      if (isObject) this.take(); // The colon.
      members.push(read(name));
    }
    this.take();
    return members;
  }
}

/**
 * The value of a response of the node. Payloads, states, entries and answers are strings
 * with their JSON text, and an integer that JavaScript would round is a `JsonText`.
 * Throws if it is not JSON.
 */
export function parseResponse(text) {
  const error = jsonError(text);
  if (error) throw { detail: `the response is not valid JSON: ${error}` };
  return readValue(new Reader(text), null);
}

function readValue(reader, field) {
  if (reader.next[0] === '[') return reader.members(() => readValue(reader, field));
  if (reader.next[0] === '{') {
    const readField = (token) => {
      const name = JSON.parse(token);
      const isPayload = PAYLOAD_FIELDS.get(field)?.includes(name);
      return [name, isPayload ? reader.valueText() : readValue(reader, name)];
    };
    return withExactPayload(Object.fromEntries(reader.members(readField)));
  }
  const token = reader.take();
  const value = JSON.parse(token);
  return /^-?\d+$/.test(token) && !Number.isSafeInteger(value) ? new JsonText(token) : value;
}

/** A JSON payload with line breaks comes twice: on one line in `data`, and exactly in base64. */
function withExactPayload(object) {
  const { data_base64: base64, ...event } = object;
  if (base64 === undefined || (event.data ?? 'null') === 'null') return object;
  const bytes = Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
  return { ...event, data: new TextDecoder().decode(bytes) };
}

/** Like `JSON.stringify`, but each `JsonText` is written as it is. */
export function stringify(value) {
  if (value instanceof JsonText) return value.text;
  if (Array.isArray(value)) return `[${value.map(stringify).join(',')}]`;
  if (value === null || typeof value !== 'object') return JSON.stringify(value);
  const fields = Object.entries(value).filter(([, it]) => it !== undefined);
  return `{${fields.map(([name, it]) => `${JSON.stringify(name)}:${stringify(it)}`).join(',')}}`;
}

/** Why a text is not JSON, or null if it is. */
export function jsonError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

/** A valid JSON text without the white space between its tokens. */
export const compact = (text) => text.match(TOKEN).join('');

/** A valid JSON text with one value on each line. Only white space between tokens changes. */
export function indent(text) {
  let depth = 0;
  const newLine = () => `\n${'  '.repeat(Math.min(depth, INDENT_LEVELS_MAX))}`;
  const layOut = (token, index, tokens) => {
    if (opens(token)) depth++;
    if (closes(token)) depth--;
    if (token === ',' || (opens(token) && !closes(tokens[index + 1]))) return token + newLine();
    if (closes(token) && !opens(tokens[index - 1])) return newLine() + token;
    return token === ':' ? ': ' : token;
  };
  return text.match(TOKEN).map(layOut).join('');
}

/** The [name, value] pairs of a valid JSON object as texts, in their order. Null for other values. */
export function fieldsOf(text) {
  const reader = new Reader(text);
  return reader.next[0] === '{' ? reader.members((name) => [name, reader.valueText()]) : null;
}
