"""zkv behind the interfaces of other frameworks: a module for each, which nothing else in zkv imports."""
"""zkv for other frameworks: one module for each, which nothing else imports."""
