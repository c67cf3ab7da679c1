// Reads an AsyncAPI document with the official parser, and checks payloads against the schemas that it has parsed.
// Arguments: the document, and a JSON list of [channel, type, payload]. It prints whether each payload is valid.
import { readFileSync } from 'node:fs';
import { Parser } from '@asyncapi/parser';
import Ajv from 'ajv'; // The parser brings it.

const { document, diagnostics } = await new Parser().parse(readFileSync(process.argv[2], 'utf8'));
const problems = diagnostics.filter((it) => it.severity <= 1);
if (!document || problems.length) throw new Error(JSON.stringify(problems, null, 2));

// The parser resolves references to objects, so a recursive type is a cycle. This unrolls it far enough.
const unroll = (value, depth) => {
  if (value === null || typeof value !== 'object') return value;
  if (Array.isArray(value)) return value.map((it) => unroll(it, depth));
  if (depth === 0) return {};
  const next = (name) => (name === 'properties' ? depth - 1 : depth);
  return Object.fromEntries(Object.entries(value).map(([name, it]) => [name, unroll(it, next(name))]));
};
const ajv = new Ajv({ strict: false, validateFormats: false });
const valid = JSON.parse(process.argv[3]).map(([channel, type, payload]) => {
  const message = document.channels().get(channel).messages().all().find((it) => it.name() === type);
  return ajv.validate(unroll(message.payload().json(), 6), payload);
});
const counts = { channels: document.channels().all().length, messages: document.allMessages().all().length };
console.log(JSON.stringify({ ...counts, operations: document.operations().all().length, valid }));
