// The JavaScript SDK of CloudEvents as a filter for sdks.py: `node sdk.js write|read HTTP|Kafka`.
// Events are in the JSON format, and a message is {headers, key, body} with its body in base64.

const sdk = require('cloudevents');

const [action, protocol] = process.argv.slice(2);
const binding = sdk[protocol];

function write([mode, { data_base64, ...attributes }]) {
  const data = data_base64 ? new Uint8Array(Buffer.from(data_base64, 'base64')) : attributes.data;
  const { headers, key, body } = binding[mode](new sdk.CloudEvent({ ...attributes, data }));
  // The binding for Kafka leaves it to the application to serialize an object.
  const content = body.constructor === Object ? JSON.stringify(body) : body;
  return { headers, key, body: Buffer.from(content).toString('base64') };
}

// As an application does, this gives text to the SDK unless the content type says otherwise.
function read({ headers, key, body }) {
  const bytes = Buffer.from(body, 'base64');
  const content = headers['content-type'] === 'application/octet-stream' ? bytes : bytes.toString();
  const events = [binding.toEvent({ headers, key, body: content, value: content })].flat();
  events.forEach((event) => event.validate());
  return events;
}

const input = JSON.parse(require('node:fs').readFileSync(0, 'utf8'));
console.log(JSON.stringify(input.flatMap(action === 'write' ? write : read)));
