"""The parts of many_keys.py: the two stores, and the client that runs beside the measured work."""
