"""Benchmarks and soak tests, in one folder for each subject. README.md lists them.

Without this file `experiments` would be a namespace package, and Python would merge the folders of all checkouts on its
path.
"""
