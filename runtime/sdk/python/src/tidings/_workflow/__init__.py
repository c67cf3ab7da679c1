"""The workflow runtime, built on maps, timers, asks, tickets and steps."""
