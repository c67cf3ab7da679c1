"""The inbox and the outbox in PostgreSQL. A driver is imported only when it is used."""
