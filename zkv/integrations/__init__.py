"""zkv behind the interfaces of other frameworks: a module for each, which nothing else in zkv imports."""
