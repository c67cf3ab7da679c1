#!/usr/bin/env bash
# cloudevents 2.2.0 (PyPI) and cloudevents 10.0.0 (npm): the JavaScript SDK misreads a binary HTTP message of the Python SDK.
#
# Python percent-encodes spaces and letters outside of ASCII in attributes, as the HTTP binding requires. JavaScript never decodes
# them. So a subject with a space arrives changed, and the event still passes validation. Seen:
#
#   subject Zo%C3%AB's%20order, valid true
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m pip install --quiet --root-user-action=ignore --target "$work/py" cloudevents==2.2.0
npm install --silent --no-audit --prefix "$work/js" cloudevents@10.0.0

PYTHONPATH=$work/py python3 - >"$work/message.json" <<'END'
import json
from cloudevents.core.bindings.http import to_binary_event
from cloudevents.core.v1.event import CloudEvent

attributes = {"id": "1", "type": "order.placed", "source": "/shop", "subject": "Zoë's order", "datacontenttype": "application/json"}
message = to_binary_event(CloudEvent(attributes, {"n": 1}))
print(json.dumps({"headers": message.headers, "body": message.body.decode()}))
END

NODE_PATH=$work/js/node_modules node - "$work/message.json" <<'END'
const message = require(process.argv[2]);
const event = require('cloudevents').HTTP.toEvent(message);
console.log(`subject ${event.subject}, valid ${event.validate()}`);
require('node:assert').equal(event.subject, "Zo%C3%AB's%20order", 'the behaviour has changed');
END
