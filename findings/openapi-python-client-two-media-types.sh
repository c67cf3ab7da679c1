#!/usr/bin/env bash
# openapi-python-client 0.29.1: a required body with two media types gives a module that cannot be imported.
#
# The generator reports no warning. It annotates the body with `Unset`, and does not import that name. Seen with Python 3.11:
#
#   NameError: name 'Unset' is not defined
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv venv
export PATH=$work/venv/bin:$PATH
pip install --quiet --no-compile openapi-python-client==0.29.1
cat >openapi.json <<'JSON'
{"openapi": "3.1.0", "info": {"title": "shop", "version": "1"}, "paths": {"/events": {"post": {
  "operationId": "publish",
  "requestBody": {"required": true, "content": {
    "application/json": {"schema": {"type": "object", "title": "Event"}},
    "application/cloudevents+json": {"schema": {"type": "object", "title": "CloudEvent"}}}},
  "responses": {"201": {"description": "Stored."}}}}}}
JSON
openapi-python-client generate --path openapi.json --meta none --fail-on-warning >/dev/null

# From Python 3.14 on, annotations are evaluated only when they are read.
if python -c 'from shop_client.api.default import publish; publish.sync_detailed.__annotations__' 2>log; then
    echo "the behaviour has changed"
    exit 1
fi
grep -F "NameError: name 'Unset' is not defined" log || { cat log; exit 1; }
