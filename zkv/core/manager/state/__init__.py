"""The manager's durable state, and leader election among managers."""
