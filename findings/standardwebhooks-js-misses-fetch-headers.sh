#!/usr/bin/env bash
# standardwebhooks 1.4.2 (npm): a correctly signed `Request` of the Fetch API is refused for "missing" headers that it has.
#
# The library lists headers with `Object.keys`, which finds nothing in a `Headers` object. Only its types ask for a plain
# object. At run time it raises the error of a forged request, so a receiver refuses every delivery and blames the sender. Seen:
#
#   request.headers: WebhookVerificationError: Missing required headers
#   Object.fromEntries(request.headers): verified
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
npm install --silent --no-audit --prefix "$work" standardwebhooks@1.4.2

NODE_PATH=$work/node_modules node - <<'END'
const { Webhook } = require('standardwebhooks');

const webhook = new Webhook(`whsec_${require('node:crypto').randomBytes(32).toString('base64')}`);
const [now, body] = [new Date(), '{"type":"order.paid"}'];
const headers = {
  'webhook-id': 'msg_1',
  'webhook-timestamp': String(Math.floor(now / 1000)),
  'webhook-signature': webhook.sign('msg_1', now, body),
};
const request = new Request('https://example.com/hooks', { method: 'POST', headers, body });

const seen = [request.headers, Object.fromEntries(request.headers)].map((given) => {
  try {
    webhook.verify(body, given);
    return 'verified';
  } catch (error) {
    return String(error);
  }
});
console.log(`request.headers: ${seen[0]}\nObject.fromEntries(request.headers): ${seen[1]}`);
const expected = ['WebhookVerificationError: Missing required headers', 'verified'];
require('node:assert').deepEqual(seen, expected, 'the behaviour has changed');
END
