"""File utilities: atomic writes, locks and format versions."""
