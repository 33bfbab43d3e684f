"""Compare deterministic output with a golden file. Unlike `tests.support.wording`, this masks nothing."""

from tests.support.wording import updating


def check_golden(path, text):
    """Assert that the file has exactly this text. With `--update-golden`, write it instead."""
    __tracebackhide__ = True
    text = text.rstrip("\n") + "\n"
    if updating():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text, encoding="utf-8")
    assert text == path.read_text(encoding="utf-8"), f"{path.name} differs (accept the change with --update-golden)"
