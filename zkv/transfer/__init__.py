"""Exports keys as JSON Lines, and imports them from JSON Lines, CSV or Redis.

An import has two phases. A reader parses the whole source into records, which are checked and staged on disk. Only then
are they written to the cluster, so invalid input changes nothing.

    records       the record that every reader produces, and the options of an import
    text_input    detects the format and the encoding of a file, and reads its lines
    json_types    how each kind of key and value is written in JSON
    json_items    how the items of collections are written in JSON
    jsonl         reads and writes JSON Lines
    csv_layout    finds the delimiter and the header of a CSV file
    csv_rows      reads CSV
    redis_source  reads the keys of a Redis server or cluster
    staging       checks the records, resolves duplicates, and holds them until they are written
    exporting     scans a cluster for records
"""
