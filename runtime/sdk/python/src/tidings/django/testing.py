"""Test helpers for Django projects, with or without a real node.

With pytest, use the fixtures `tidings_events` and `tidings_live_node`.
"""

from ._capture import CapturedEvents, capture_events
from ._live import LiveNode, live_node

__all__ = ["CapturedEvents", "LiveNode", "capture_events", "live_node"]
