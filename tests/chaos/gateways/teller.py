"""The Redis workloads on strings.

A teller runs the transactions of the bank (`tests.chaos.teller`) in database 0, with WATCH and MULTI and as
Lua scripts, and writes the same records. Each transfer also increments a counter, which shows whether it was executed
exactly once. Single commands increment a counter, append to a log, and set registers that expire.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from tests.chaos.gateways.caller import KEY_TTL_MS, NotExecuted, RedisCaller
from tests.chaos.gateways.connection import Command, ErrorReply, RedisConnection
from tests.chaos.teller import (
    ACCOUNTS,
    AUDIT,
    LIST,
    OPENING_BALANCE,
    READ_GENERATIONS,
    TRANSFER,
    Plan,
    describe_wrong_balances,
    lists_of,
)

COUNTER, LOG, BRIEF, LASTING = "counter", "logbook", "brief", "lasting"
"""The kinds of calls on a single key. Each generation has one key of each kind, whose name begins with the kind."""
SINGLE_KINDS: Final = (COUNTER, LOG, BRIEF, LASTING)
REGISTER_TTLS_MS: Final = {BRIEF: 2000, LASTING: KEY_TTL_MS}
TRANSFER_COUNT: Final = "transfer count"
"""The kind of the final read of a counter of transfers."""
MULTI, SCRIPT = "multi", "script"
"""The ways to make a transfer."""

TRANSFER_SCRIPT: Final = """
local amount = math.min(tonumber(redis.call('GET', KEYS[1])), tonumber(ARGV[1]))
redis.call('DECRBY', KEYS[1], amount)
redis.call('INCRBY', KEYS[2], amount)
return redis.call('INCR', KEYS[3])
"""
LIST_SCRIPT: Final = """
local reads = {}
for place, key in ipairs(KEYS) do
    reads[place] = redis.call('GET', key) or ''
    if ARGV[place + 1] ~= '' then
        redis.call('SET', key, reads[place] .. ' ' .. ARGV[place + 1], 'PX', ARGV[1])
    end
end
return reads
"""


def transfer_counter(gateway: int, method: str) -> str:
    """Return the key that counts the transfers that were made through a gateway in one way."""
    return f"transfers-{gateway}-{method}"


class RedisTeller(RedisCaller):
    """Runs transactions and single commands. The user that may only read, if there is one, makes the reads."""

    database = 0

    def use_bank(self) -> bool:
        """Make a random call on the accounts or the lists."""
        calls = (self.transfer, self.audit, self.change_lists, lambda: self.read_lists(self._recent_generation()))
        return self.rng.choices(calls, weights=(5, 2, 5, 1))[0]()

    def use_single_key(self) -> bool:
        """Make a random call on a single key."""
        if self.job.reader_password and self.rng.random() < 0.05:
            return self.write_as_reader()
        if self.rng.random() < 0.5:
            return self.write_single_key()
        return self.read_single_key(self.rng.choice(SINGLE_KINDS), self._recent_generation())

    def _recent_generation(self) -> int:
        age = self.rng.randrange(READ_GENERATIONS) if self.rng.random() < 0.3 else 0
        return max(0, self.generation() - age)

    # --- Accounts -----------------------------------------------------------------------------------------------------

    def transfer(self) -> bool:
        """Move a random amount, or as much of it as there is, from one account to another."""
        source, target = self.rng.sample(ACCOUNTS, 2)
        amount = self.rng.randint(1, OPENING_BALANCE // 4)
        method = self.rng.choice((MULTI, SCRIPT)) if self.job.has_scripts else MULTI
        counter = transfer_counter(self.gateway, method)

        def with_multi(redis: RedisConnection) -> None:
            redis.call("WATCH", source, target)
            available, balance = map(int, redis.call("MGET", source, target))
            moved = min(available, amount)
            self._exec(redis, [["SET", source, available - moved], ["SET", target, balance + moved], ["INCR", counter]])

        def with_script(redis: RedisConnection) -> None:
            self._commit(redis, "EVAL", TRANSFER_SCRIPT, 3, source, target, counter, amount)

        return self._record(TRANSFER, with_multi if method == MULTI else with_script, [(counter, None)])

    def audit(self) -> bool:
        """Read all accounts with one command, and check their total."""

        def read(redis: RedisConnection) -> None:
            balances = [int(text) if text else text for text in redis.call("MGET", *ACCOUNTS)]
            wrong = describe_wrong_balances(balances)
            if wrong:
                self.recorder.violation("wrong-total", f"in an audit through gateway {self.gateway}, {wrong}")

        return self._record(AUDIT, read, as_reader=True)

    # --- Lists --------------------------------------------------------------------------------------------------------

    def change_lists(self) -> bool:
        """Read some lists and append to some of them, in one transaction."""
        generation = self.generation()
        keys = self.rng.choices(lists_of(generation), k=self.rng.randint(1, 4))
        plan = [(key, self.new_value_name() if self.rng.random() < 0.5 else None) for key in keys]
        methods = [self._with_watch, self._with_multi, *([self._with_script] if self.job.has_scripts else [])]
        return self._record(LIST, partial(self.rng.choice(methods), plan), plan, generation)

    def read_lists(self, generation: int) -> bool:
        """Read all lists of a generation with one command. Those to which nothing was appended are missing."""
        keys = lists_of(generation)

        def read(redis: RedisConnection) -> list[str]:
            return [words or "" for words in redis.call("MGET", *keys)]

        return self._record(LIST, read, [(key, None) for key in keys], generation, as_reader=True)

    def _with_watch(self, plan: Plan, redis: RedisConnection) -> list[str]:
        keys = list(dict(plan))
        redis.call("WATCH", *keys)
        lists = {key: redis.call("GET", key) or "" for key in keys}
        reads = []
        writes = list[Command]()
        for key, word in plan:
            reads.append(lists[key])
            if word is not None:
                lists[key] += f" {word}"
                writes.append(["SET", key, lists[key], "PX", KEY_TTL_MS])
        self._exec(redis, writes)
        return reads

    def _with_multi(self, plan: Plan, redis: RedisConnection) -> list[str]:
        commands: list[Command] = []
        for key, word in plan:
            commands.append(["GET", key])
            if word is not None:
                commands += [["APPEND", key, f" {word}"], ["PEXPIRE", key, KEY_TTL_MS]]
        replies = self._exec(redis, commands)
        return [reply or "" for command, reply in zip(commands, replies, strict=True) if command[0] == "GET"]

    def _with_script(self, plan: Plan, redis: RedisConnection) -> list[str]:
        keys = [key for key, _ in plan]
        words = [word or "" for _, word in plan]
        return list(self._commit(redis, "EVAL", LIST_SCRIPT, len(keys), *keys, KEY_TTL_MS, *words))

    # --- Single keys --------------------------------------------------------------------------------------------------

    def write_single_key(self) -> bool:
        """Increment the counter, append to the log, or set a register."""
        kind = self.rng.choice(SINGLE_KINDS)
        generation = self.generation()
        word = self.new_value_name()
        key = _single_key(kind, generation)
        command: Command
        if kind == COUNTER:
            command = ["INCR", key]
        elif kind == LOG:
            command = ["APPEND", key, f" {word}"]
        else:
            command = ["SET", key, word, "PX", REGISTER_TTLS_MS[kind]]
        return self._record(kind, lambda redis: [self._commit(redis, *command)], [(key, word)], generation)

    def write_as_reader(self) -> bool:
        """Try to increment the counter as the user that may only read. The counter shows if that has had an effect."""
        generation = self.generation()
        key = _single_key(COUNTER, generation)

        def increment(redis: RedisConnection) -> list[int]:
            try:
                count: int = redis.call("INCR", key)
            except ErrorReply as reply:
                if reply.code == "NOPERM":
                    raise NotExecuted(reply.code) from None
                raise
            self.recorder.violation("wrong-result", f"a user that may only read has incremented {key}")
            return [count]

        return self._record(COUNTER, increment, [(key, self.new_value_name())], generation, as_reader=True)

    def read_single_key(self, kind: str, generation: int) -> bool:
        """Read the key of one kind and one generation."""
        return self._get(kind, _single_key(kind, generation), generation)

    def read_transfer_counter(self, method: str) -> bool:
        """Read how many transfers the gateway has executed in one way. No transfer may start afterwards."""
        return self._get(TRANSFER_COUNT, transfer_counter(self.gateway, method), self.generation())

    def _get(self, kind: str, key: str, generation: int) -> bool:
        return self._record(kind, lambda redis: [redis.call("GET", key)], [(key, None)], generation, as_reader=True)


def _single_key(kind: str, generation: int) -> str:
    return f"{kind}-{generation:04d}"
