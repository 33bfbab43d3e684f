"""Exports keys as JSON Lines, and imports them from JSON Lines, CSV or Redis.

An import has two phases. A reader parses the whole source into records, which are checked and staged on disk. Only then
are they written to the cluster, so invalid input changes nothing.

    records         the record that every reader produces, and the options of an import
    compression     reads a file or a pipe, and decompresses it
    text_input      detects the format of a file, decodes it, and reads its lines
    expiries        reads durations, dates and the ways to write "no expiry"
    json_types      how each kind of key and value is written in JSON
    json_items      how the items of collections are written in JSON
    json_states     how the state of a job or of a pending entry is written in JSON
    json_streams    how the bounds and the groups of a stream are written in JSON
    json_objects    parses the objects in the lines or the array of a JSON file
    json_selection  selects the key, the value and the expiry from objects with other fields
    jsonl           converts between records and JSON objects
    csv_parsing     splits lines into cells
    csv_quoting     finds the quoting of a CSV file, or refuses to guess it
    csv_delimiter   finds its delimiter
    csv_layout      finds its header
    csv_rows        converts its rows to records
    redis_server    connects to Redis, and finds out what the user may do there
    redis_source    reads the keys of a Redis server or cluster
    redis_groups    reads the consumer groups of a stream in Redis
    stream_parts    checks the parts of each stream, and puts them into the order for writing
    staging         checks the records, resolves duplicates, and holds them until they are written
    exporting       reads the records of an export from a snapshot
"""
