"""A small shop that keeps all its state in zkv. docs/guide/application.md walks through it."""
