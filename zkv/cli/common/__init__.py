"""Options, output and signal handling that the commands share."""
