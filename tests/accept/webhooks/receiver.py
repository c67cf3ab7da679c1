"""Receives webhooks over HTTPS with TLS 1.2, and prints which secrets the official library accepts for each."""

import json
import ssl
import sys
from datetime import datetime, timezone
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import version

from standardwebhooks import Webhook, WebhookVerificationError

port, certificate, key, *secrets = sys.argv[1:]


def verifies(secret, body, headers):
    try:
        Webhook(secret).verify(body, headers)
    except WebhookVerificationError:
        return False
    return True


def raises_on_signed_text():
    now = datetime.now(timezone.utc)
    headers = {
        "webhook-id": "1",
        "webhook-timestamp": str(int(now.timestamp())),
        "webhook-signature": Webhook(secrets[0]).sign("1", now, "text"),
    }
    try:
        verifies(secrets[0], "text", headers)
    except json.JSONDecodeError:
        return True
    return False


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        headers = dict(self.headers)
        verified = [verifies(secret, body, headers) for secret in secrets]
        print(json.dumps({"event": json.loads(body), "headers": headers, "verified": verified}), flush=True)
        self.send_response_only(204)
        self.end_headers()


assert version("standardwebhooks") == "1.4.2"
assert raises_on_signed_text()
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.maximum_version = ssl.TLSVersion.TLSv1_2
tls.load_cert_chain(certificate, key)
server = ThreadingHTTPServer(("127.0.0.1", int(port)), Receiver)
server.socket = tls.wrap_socket(server.socket, server_side=True)
print("listening", flush=True)
server.serve_forever()
