"""Brings the copies of some keys up to date, and refuses to replace what another program has written."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from zkv.core.operations import MISSING_VERSION, PLAIN_VALUE
from zkv.core.protocol.collections import STREAM
from zkv.data.following.ledger import ANY_VERSION, Entry, Ledger
from zkv.data.following.patches import LEAST_ITEMS, Patches
from zkv.data.following.scope import describe
from zkv.data.following.source import Found, LiveRedis
from zkv.data.following.states import State, agree
from zkv.data.following.target import Target
from zkv.errors import UsageError, ZkvError

_EXPIRY_PRECISION_MS: Final = 250
"""A copy is written again if its expiry is off by more than this."""
_NAMED_UNCOPIED: Final = 10
_UNKNOWN: Final = Entry(State(PLAIN_VALUE, b"", 0, 0), ANY_VERSION)
"""The entry after a write whose outcome is unknown. It agrees with no key of Redis."""


class Diverged(ZkvError):
    """The two sides differ in a way that the follower must not repair, or cannot."""


class Copier:
    """Copies keys that wait in the ledger. Only with `accepts_losses` may the fields of hashes lose their TTLs."""

    def __init__(
        self,
        ledger: Ledger,
        patches: Patches,
        target: Target,
        now_ms: Callable[[], int],
        notice: Callable[[str], None],
        *,
        accepts_losses: bool,
    ) -> None:
        self._ledger = ledger
        self._patches = patches
        self._target = target
        self._now_ms = now_ms
        self._notice = notice
        self._accepts_losses = accepts_losses
        self._has_told_losses = False
        self._named_uncopied = 0

    def copy(self, redis: LiveRedis, names: Sequence[bytes], on_step: Callable[[bytes], object]) -> list[bytes]:
        """Make some copies equal to their keys, and return the names of those that have differed other than by expiry.

        `on_step` is called often, with the name of the key in hand. After any exception, the keys still wait.
        """
        entries = self._ledger.entries(names)
        groups = redis.group_digests([name for name, entry in entries.items() if entry.state.kind == STREAM])
        with redis.read(names, on_step) as found:
            redis.tracker.synchronise()  # the keys have come from the server that is being tracked
            self._check_losses(redis.reader.losses())
            self._note_uncopied(redis, names, found)
            known = [name for name in names if name in found.states or name in entries]
            versions = self._checked_versions([name for name in known if name not in found.uncopied], entries)
            held = {name: entries[name].state for name, version in versions.items() if version != MISSING_VERSION}
            now_ms = self._now_ms()
            outdated = {
                name: version
                for name, version in versions.items()
                if not agree(held.get(name), found.states.get(name), now_ms, _EXPIRY_PRECISION_MS)
            }
            unchanged = (name for name in held if name not in outdated)
            self._ledger.put(
                ((name, Entry(held[name], versions[name], groups.get(name))) for name in unchanged), now_ms
            )
            self._ledger.remove(versions.keys() - held.keys())
            refused = self._write(found, outdated, held, groups, on_step)
        self._ledger.remove_waiting(name for name in names if name not in refused)
        return [name for name in outdated if not agree(held.get(name), found.states.get(name), now_ms)]

    def are_untouched(self, names: Sequence[bytes]) -> bool:
        """Return whether some copies are still as the follower has left them."""
        try:
            self._checked_versions(names, self._ledger.entries(names))
        except Diverged:
            return False
        return True

    def _checked_versions(self, names: Sequence[bytes], entries: dict[bytes, Entry]) -> dict[bytes, int]:
        """Return the present versions of some copies. Raises Diverged unless the follower may replace them all."""
        versions = self._target.versions(names)
        for name, version in versions.items():
            entry = entries.get(name)
            expected = entry.version if entry else MISSING_VERSION
            if expected in (version, ANY_VERSION):
                continue
            if entry and version == MISSING_VERSION and entry.state.expires_soon(self._now_ms()):
                continue
            event = "deleted or evicted" if version == MISSING_VERSION else "written by another program"
            raise Diverged(
                f"the copy of {describe(name)} was {event}, and has been left so: let no program write to these keys "
                "in zkv before the command has caught up"
            )
        return versions

    def _write(
        self,
        found: Found,
        versions: dict[bytes, int],
        held: dict[bytes, State],
        groups: dict[bytes, bytes],
        on_step: Callable[[bytes], object],
    ) -> set[bytes]:
        """Replace or delete the copies with these versions, and return the names of those that have others by now."""
        present = {name: version for name, version in versions.items() if name in found.states}
        written: dict[bytes, int] = {}
        try:
            self._patch_large(found, present, held, written)
            rest = {name: version for name, version in present.items() if name not in written}
            self._target.write(found.staged, rest, written, on_step)
            deleted = self._target.delete({name: versions[name] for name in versions.keys() - present.keys()})
        except ZkvError:
            self._ledger.put(((name, _UNKNOWN) for name in versions), self._now_ms())
            raise
        finally:
            entries = ((name, Entry(found.states[name], new, groups.get(name))) for name, new in written.items())
            self._ledger.put(entries, self._now_ms())
        self._ledger.remove(deleted)
        self._patches.forget(name for name in deleted if held[name].length >= LEAST_ITEMS)
        return versions.keys() - written.keys() - {*deleted}

    def _patch_large(
        self, found: Found, versions: dict[bytes, int], held: dict[bytes, State], written: dict[bytes, int]
    ) -> None:
        """Add the collections that can be patched to `written`. If a patch ends halfway, update `versions` instead."""
        large = self._target.by_stored_key(name for name in versions if found.states[name].length >= LEAST_ITEMS)
        if not large:
            return
        with found.staged.read() as reading:
            for copy in reading.collections:
                name = large.get(copy.key)
                if name is None:
                    continue
                patch = self._patches.prepare(name, held.get(name), copy)
                if patch:
                    versions[name], is_complete = self._target.patch(name, versions[name], patch, found.states[name])
                    if is_complete:
                        written[name] = versions[name]
                    else:
                        halfway = Entry(held[name]._replace(digest=b""), versions[name])
                        self._ledger.put([(name, halfway)], self._now_ms())
                self._patches.keep(name, found.states[name])

    def _check_losses(self, losses: list[str]) -> None:
        if losses and not self._accepts_losses:
            raise UsageError(f"{'; '.join(losses)}: pass --yes to accept that")
        if losses and not self._has_told_losses:
            self._has_told_losses = True
            self._notice("; ".join(losses))

    def _note_uncopied(self, redis: LiveRedis, names: Sequence[bytes], found: Found) -> None:
        # A key that has changed while it was read is unread for that reason alone, and will wait again.
        causes = {name: cause for name, cause in found.uncopied.items() if not redis.tracker.has_named(name)}
        for name in self._ledger.set_uncopied(names, causes)[: _NAMED_UNCOPIED - self._named_uncopied]:
            self._named_uncopied += 1
            self._notice(f"{describe(name)} cannot be copied: {causes[name]}")
