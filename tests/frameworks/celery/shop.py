"""A Celery client that prints the ID of its task: shop.py send|send-declaring URL QUEUE."""

import sys

from celery import Celery
from kombu import Queue

command, url, queue = sys.argv[1:]
app = Celery(broker=url)
if command == "send":
    app.conf.task_queues = [Queue("celery"), Queue("orders", no_declare=True)]
print(app.send_task("order.placed", kwargs={"customer": "ada"}, queue=queue).id)
app.close()
