"""Read and change the users of a cluster, for commands and launchers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from zkv.core.locations import NAME_RULE, checked_namespace
from zkv.core.manager.admin.health import may_have_stale_users
from zkv.core.users import UNNAMED, User, UserTable, is_name
from zkv.errors import UsageError
from zkv.runtime.client.admin_link import AdminRefused, with_retries
from zkv.runtime.client.admin_tables import UNDECIDED, TableAdmin
from zkv.runtime.parent_process import random_id
from zkv.runtime.transport.secret import Secret


def grants_of(read: Iterable[str], write: Iterable[str]) -> dict[str, bool]:
    """Return the grants for these namespaces, where "" stands for the keys without one. Raises SettingError."""
    grants = {}
    for given, writes in ((read, False), (write, True)):
        names = [given] if isinstance(given, str) else given
        for name in names:
            namespace = name if name == UNNAMED else checked_namespace(name)
            grants[namespace] = writes
    return grants


class UserAdmin(TableAdmin):
    """The users of the cluster that `link` leads to. All methods raise the errors of `AdminLink.ask`."""

    progress_verb = "users-progress"

    def table(self) -> UserTable:
        """Return the table of users. Raises UsageError if the cluster has no secret."""
        if not self._link.secrets:
            self._link.status()  # if the cluster does have a secret, this reports that it is missing here
            raise UsageError("users need a cluster with a secret: start it with --secure or --secret FILE")
        progress = self._wait_until(lambda progress: progress["is_decided"])
        if not progress["is_decided"]:
            raise AdminRefused(UNDECIDED)
        return UserTable.unpacked(with_retries(lambda: self._link.ask("users"))["table"])

    def find(self, name: str) -> User:
        """Return a user. Raises AdminRefused if there is none of this name."""
        user = self.table().users.get(name)
        if user is None:
            raise AdminRefused(f"there is no user {name!r}: `zkv admin user list` shows the users")
        return user

    def may_be_stale(self) -> bool:
        """Return whether nodes that have not joined yet may know a newer table."""
        return may_have_stale_users(self._link.status())

    def secrets_of(self, user: User) -> list[Secret]:
        """Return the content of a user's file."""
        return [secret.for_user(user) for secret in self._link.secrets]

    def add(self, name: str, grants: Mapping[str, bool]) -> tuple[User, list[str]]:
        """Add a user. Return it, and the nodes that have not confirmed it."""
        user = self.new_user(name, grants)
        return user, self.register(user)

    def new_user(self, name: str, grants: Mapping[str, bool]) -> User:
        """Return a user with a new id, whose secret becomes valid with `register`. This changes nothing."""
        if not is_name(name):
            raise UsageError(f"the name of the user is {name!r}: {NAME_RULE}")
        if name in self.table().users:
            raise AdminRefused(f"the user {name} already exists: export its file, or change its grants")
        return User(name, random_id(), 0, dict(grants))

    def register(self, user: User) -> list[str]:
        """Add a user that `new_user` has returned."""
        return self._change("user-add", name=user.name, id=user.id, grants=user.grants)

    def grant(self, name: str, grants: Mapping[str, bool]) -> list[str]:
        """Give a user further rights."""
        return self._change("user-grant", name=name, id=self.find(name).id, grants=dict(grants))

    def revoke(self, name: str, grants: Mapping[str, bool]) -> list[str]:
        """Take rights from a user. Revoking a write leaves the right to read, and revoking a read leaves none."""
        return self._change("user-revoke", name=name, id=self.find(name).id, grants=dict(grants))

    def remove(self, name: str) -> list[str]:
        """Remove a user, which ends its connections and waits."""
        return self._change("user-remove", name=name, id=self.find(name).id)

    def set_shared_secrets(self, *, on: bool) -> list[str]:
        """Accept or refuse the client secrets that belong to no user."""
        self.table()
        return self._change("shared-secrets", on=on)
