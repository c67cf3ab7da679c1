"""The workflow of `workflow_rates.py` in Python. The argument is the port for the tally."""

import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import tidings
from step_programs import digest

n_calls = 0
n_reported = 0
jobs = tidings.Service("jobs", workers=64)


class Order(tidings.Request[list[str]], topic="jobs", type="order.v1", key="customer"):
    customer: str
    note: str


class Approve(tidings.Event, topic="jobs", type="approve.v1", key="customer"):
    customer: str
    note: str


class Tally(BaseHTTPRequestHandler):
    """Answers each request with the calls of steps since the request before."""

    def do_GET(self) -> None:
        global n_reported
        n_new = n_calls - n_reported
        n_reported += n_new
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"calls": n_new}).encode())


async def work(step: str, previous: str, note: str) -> str:
    global n_calls
    n_calls += 1
    return digest(step, previous, note)


@jobs.workflow(receives=[Approve])
async def order(job: Order, wf: tidings.Workflow) -> list[str]:
    reserved = await wf.step("reserve", lambda _: work("reserve", job.customer, job.note))
    await wf.sleep("pause", 0.01)
    charged = await wf.step("charge", lambda _: work("charge", reserved, job.note))
    approval = await wf.receive("approval", Approve)
    shipped = await wf.step("ship", lambda _: work("ship", charged, job.note))
    return [reserved, charged, shipped, approval.note]


tally = HTTPServer(("127.0.0.1", int(sys.argv[1])), Tally)
threading.Thread(target=tally.serve_forever, daemon=True).start()
tidings.run(jobs)
