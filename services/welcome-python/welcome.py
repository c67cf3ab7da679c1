"""A service in Python that greets every new user. It needs only the standard library."""

import http.client, json, os, random, sys, time, urllib.error, urllib.request

NODES = os.environ.get("TIDINGS_CLIENT__SERVER", "http://127.0.0.1:7270").split(",")
TOKEN = os.environ.get("TIDINGS_CLIENT__TOKEN")


def handle(event):
    if (event["topic"], event["type"]) != ("users", "user.signed_up.v1"):
        return "skip"
    print(f"welcome {event['data']['email']}\n", end="", flush=True)
    return "ack"


def outcome(event):
    position = {"topic": event["topic"], "offset": event["offset"]}
    try:
        return position | {"outcome": handle(event)}
    except Exception as error:
        return position | {"outcome": "retry", "error": repr(error)}


def post(url, **body):
    headers = {"content-type": "application/json"} | ({"authorization": f"Bearer {TOKEN}"} if TOKEN else {})
    request = urllib.request.Request(url, json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


node = random.choice(NODES)
while True:
    try:
        lease = post(f"{node}/v1/groups/welcome-py/lease", topics=["users"], types=["user.signed_up.v1"], lease_ms=5000)
        for event in lease["events"]:
            post(f"{node}/v1/leases/{lease['lease']}", outcomes=[outcome(event)])
    except (OSError, http.client.HTTPException) as error:
        # The node restarts, or the lease has ended. Events without an outcome come again.
        print(error.read().decode() if isinstance(error, urllib.error.HTTPError) else error, file=sys.stderr)
        node = random.choice(NODES)
        time.sleep(1)
