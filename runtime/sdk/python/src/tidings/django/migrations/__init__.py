"""The tables of the outbox and the inbox."""
