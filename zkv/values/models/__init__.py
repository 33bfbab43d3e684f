"""Store pydantic 2 models. zkv never imports pydantic, because a program that has a model already has.

state       converts a model to the fields of a record, and back
validation  checks fields with pydantic's validators, without running the application's code
field_types URLs, secrets, paths and the other types that pydantic allows in fields
"""
