"""How watches fetch their events, and the operations that wait for the first of several things.

polls   the tokens of a watch, and the polls that advance them; `zkv.client.watch` delivers the events
first   `wait_any` and `wait_for_change`
"""
