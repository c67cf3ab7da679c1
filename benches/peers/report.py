"""Prints the figure of one round in the form that benches/figures.py reads."""

import sys


def report(name: str, value: float) -> None:
    print(f"figure {name} = {value}", file=sys.stderr, flush=True)
