// Receives webhooks over HTTPS, and prints which secrets the official library accepts for each.

const assert = require("node:assert");
const { readFileSync } = require("node:fs");
const { createServer } = require("node:https");
const { buffer } = require("node:stream/consumers");
const { Webhook, WebhookVerificationError } = require("standardwebhooks");

const [port, certificate, key, ...secrets] = process.argv.slice(2);

function verifies(secret, body, headers) {
  try {
    new Webhook(secret).verify(body, headers);
    return true;
  } catch (error) {
    if (error instanceof WebhookVerificationError) return false;
    throw error;
  }
}

function verifySignedText() {
  const now = new Date();
  verifies(secrets[0], "text", {
    "webhook-id": "1",
    "webhook-timestamp": String(Math.floor(now / 1000)),
    "webhook-signature": new Webhook(secrets[0]).sign("1", now, "text"),
  });
}

async function receive(request, response) {
  const { headers } = request;
  const body = await buffer(request);
  const verified = secrets.map((secret) => verifies(secret, body, headers));
  console.log(JSON.stringify({ event: JSON.parse(body), headers, verified }));
  response.writeHead(204).end();
}

assert.throws(verifySignedText, SyntaxError);
const tls = { cert: readFileSync(certificate), key: readFileSync(key) };
createServer(tls, receive).listen(port, "127.0.0.1", () => console.log("listening"));
