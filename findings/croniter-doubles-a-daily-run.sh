#!/usr/bin/env bash
# croniter 8.0.1: a daily job at 02:30 is due twice on the night when the clocks go back.
#
# In spring it moves the skipped 02:30 to 03:00, as Vixie cron does. Unlike Vixie cron, it does not leave out the
# repeated 02:30 in autumn, so a nightly job runs 366 times in a year of 365 days. Seen for Europe/Berlin:
#
#   366 runs; ['2027-03-28T03:00:00+02:00', '2027-10-31T02:30:00+02:00', '2027-10-31T02:30:00+01:00']
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --no-warn-conflicts --target "$work" croniter==8.0.1 tzdata==2025.2

PYTHONPATH=$work python3 - <<'PYTHON'
from datetime import datetime
from itertools import takewhile
from zoneinfo import ZoneInfo

from croniter import croniter

times = croniter("30 2 * * *", datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))).all_next(datetime)
runs = [time.isoformat() for time in takewhile(lambda time: time.year == 2027, times)]
on_days_of_change = [run for run in runs if run.startswith(("2027-03-28", "2027-10-31"))]
print(len(runs), "runs;", on_days_of_change)
assert (len(runs), len(on_days_of_change)) == (366, 3), "the behaviour has changed"
PYTHON
