"""Replays workflow functions. The node routes their events and stores their runs."""
