"""Describes the public interface of one version of zkv as a flat dictionary, and compares two such descriptions.

A key names one thing that programs can depend on, such as `python zkv.Client.get` or `flag zkv-node --name`. Objects
are reached only through public names, entry points and the results of public methods, so private modules can move.

Run as a module, it prints the description of the zkv on the module path.
"""

import configparser
import dis
import importlib.util
import inspect
import json
import os
import pkgutil
import re
import subprocess
import sys
import tempfile
import types
from pathlib import Path

import click

from tests.compat import behaviour
from tests.compat.releases import ROOT

MODULES = (
    "zkv",
    "zkv.errors",
    "zkv.codecs",
    "zkv.client",
    "zkv.client.results",
    "zkv.client.events",
    "zkv.client.locks",
    "zkv.local",
    "zkv.bench.clients",
)
"""Together with the modules in `zkv.integrations`."""
RUNNABLE_MODULES = ("zkv.demo", "tests.simulator.__main__", "zkv.remote.keeper")
PRIVATE_VARIABLES = {"ZKV_BOOT_ID", "ZKV_CUTS_FD", "ZKV_CUTS_FILE", "ZKV_PARENT_PID"}
"""A launcher sets these for its own child processes."""
PROTOCOLS = {
    f"__{name}__"
    for name in (
        *("enter", "exit", "aenter", "aexit", "iter", "next", "aiter", "anext", "await", "call"),
        *("len", "contains", "getitem", "setitem", "delitem"),
    )
}
POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
VARIADIC = ("VAR_POSITIONAL", "VAR_KEYWORD")


# --- running a version -----------------------------------------------------------------------------------------------


def environment_for(source, home):
    """Return an environment that imports zkv from `source`, and in which no cluster of the developer is found."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ZKV_")}
    return environment | {"PYTHONPATH": f"{source}{os.pathsep}{ROOT}", "HOME": str(home)}


def describe(source, *flags):
    """Describe the version in the directory `source`, in a process of its own."""
    with tempfile.TemporaryDirectory() as home:
        command = [sys.executable, "-P", "-m", "tests.compat.interface", *flags]
        environment = environment_for(source, home)
        result = subprocess.run(command, env=environment, cwd=home, capture_output=True, text=True, timeout=500)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def snapshot(source):
    """Return what a version promises: without names that its modules only import, and fields that depend on timing."""
    first, *others = (describe(source, "--exported") for _ in range(3))
    return {key: value for key, value in first.items() if all(key in other for other in others)}


# --- Python ----------------------------------------------------------------------------------------------------------


def is_ours(thing):
    return str(getattr(thing, "__module__", "")).partition(".")[0] == "zkv"


def shown(default):
    """Return a default value as text that is the same in every process."""
    if isinstance(default, bool | int | float | str | bytes | tuple | None):
        return repr(float(default) if type(default) is int else default)
    return "<object>"


def parameters_of(function):
    """Return `[name, kind]` or `[name, kind, default]` for each parameter."""
    return [
        [
            parameter.name,
            parameter.kind.name,
            *([] if parameter.default is parameter.empty else [shown(parameter.default)]),
        ]
        for parameter in inspect.signature(function).parameters.values()
    ]


def is_async_def(function):
    """Return whether the body runs only when awaited. Marking a plain function for `inspect` does not change that."""
    return inspect.iscoroutinefunction(function) and any(
        instruction.opname == "RETURN_GENERATOR" for instruction in dis.get_instructions(function)
    )


def describe_function(function, *, is_method=False):
    parameters = parameters_of(function)[is_method:]
    return {"async": is_async_def(function), "parameters": parameters}


def describe_members(path, cls):
    """Describe what the class, or one of its bases within zkv, defines."""
    for name in dir(cls):
        owner = next((base for base in cls.__mro__ if name in vars(base)), object)
        is_public = not name.startswith("_") or name in PROTOCOLS
        if is_public and (is_ours(owner) or owner.__module__ == "collections.abc"):
            member = getattr(cls, name)
            if inspect.isfunction(member) and name not in PROTOCOLS:
                is_method = not isinstance(inspect.getattr_static(cls, name), staticmethod)
                yield f"{path}.{name}", describe_function(member, is_method=is_method)
            else:
                yield f"{path}.{name}", {}


def describe_class(path, cls, public_classes):
    bases = [base for base in cls.__mro__[1:-1] if base in public_classes or not is_ours(base)]
    about = {"bases": sorted(base.__name__ for base in bases)}
    if hasattr(cls, "_fields"):  # callers unpack it, so no field may be added either
        about |= {"fields": " ".join(cls._fields), "parameters": parameters_of(cls)}
    elif is_ours(cls.__init__):
        about |= describe_function(cls.__init__, is_method=True)
    yield path, about
    yield from describe_members(path, cls)


class TorchPlaceholder(types.ModuleType):
    """Stands in for PyTorch, which is too large to be a test dependency. Every attribute is an empty class."""

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return sys.modules.get(f"{self.__name__}.{name}") or type(name, (), {})


def public_modules():
    for suffix in ("", ".distributed", ".distributed.elastic", ".distributed.elastic.rendezvous"):
        sys.modules[f"torch{suffix}"] = TorchPlaceholder(f"torch{suffix}")
    for name in ("api", "dynamic_rendezvous", "utils"):
        name = f"torch.distributed.elastic.rendezvous.{name}"
        sys.modules[name] = TorchPlaceholder(name)
    names = [name for name in (*MODULES, "zkv.integrations") if importlib.util.find_spec(name)]
    if "zkv.integrations" in names:
        path = importlib.import_module("zkv.integrations").__path__
        names += [module.name for module in pkgutil.iter_modules(path, "zkv.integrations.")]
    return [importlib.import_module(name) for name in names]


def describe_python(exported_only):
    import zkv

    public_classes = [value for name in zkv.__all__ if inspect.isclass(value := getattr(zkv, name))]
    for module in public_modules():
        exported = getattr(module, "__all__", None)
        if exported is None:
            defined = vars(module).items()
            exported = [name for name, value in defined if getattr(value, "__module__", "") == module.__name__]
            exported = [name for name in exported if not name.startswith("_")]
        for name in {*exported, *([] if exported_only else dir(module))}:
            path, value = f"python {module.__name__}.{name}", getattr(module, name)
            if issubclass(type(value), type) and is_ours(value):  # isinstance would evaluate Django's lazy settings
                found = dict(describe_class(path, value, public_classes))
            else:
                found = {path: describe_function(value) if type(value) is types.FunctionType else {}}
            if module is not zkv and name in zkv.__all__ and value is getattr(zkv, name):
                # A snapshot needs only the alias. An older one, from before zkv exported the name, has the details.
                alias = {"same as": f"zkv.{name}"}
                found = {path: alias} if exported_only else found | {path: found[path] | alias}
            yield from found.items()


def describe_objects(objects):
    """Describe instances, including the attributes that their constructors set."""
    for path, instance in objects:
        if not path.endswith(("Client()", "Cluster()")):
            yield from describe_members(f"python {path}", type(instance))
        for name in getattr(instance, "__dict__", ()):
            if not name.startswith("_"):
                yield f"python {path}.{name}", {}


# --- commands and entry points ---------------------------------------------------------------------------------------


def describe_command(path, command, *, with_values=True):
    context = click.Context(command)
    parameters = command.get_params(context)
    arguments = [parameter for parameter in parameters if isinstance(parameter, click.Argument)]
    required = [
        max(parameter.opts, key=len) for parameter in parameters if parameter.required and parameter not in arguments
    ]
    yield (
        f"command {path}",
        {"required": sorted(required), "least arguments": sum(parameter.required for parameter in arguments)},
    )
    for place, argument in enumerate(arguments, 1):
        yield f"argument {path} {place}", {"many": argument.nargs == -1}
    for option in parameters:
        if option in arguments:
            continue
        about = {"takes value": not option.is_flag, "many": option.multiple}
        if with_values and hasattr(option.type, "choices"):
            about["choices"] = sorted(option.type.choices)
        default = option.to_info_dict()["default"]
        if with_values and default is not None and not option.is_flag:
            about["default"] = shown(option.type.convert(default, option, context))
        if option.envvar:
            about["variable"] = option.envvar
        for flag in (*option.opts, *option.secondary_opts):
            yield f"flag {path} {flag}", about
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        yield from describe_command(f"{path} {name}", command.get_command(context, name))


def entry_points(source):
    """Return `{group: {name: object}}` from setup.cfg; the installed metadata may be that of another version."""
    config = configparser.ConfigParser(interpolation=None)
    config.read(source / "setup.cfg", encoding="utf-8")
    return {
        group: {name: pkgutil.resolve_name(target) for name, target in re.findall(r"(\S+) = (\S+)", lines)}
        for group, lines in config["options.entry_points"].items()
    }


def describe_entry_points(groups):
    for group, targets in groups.items():
        for name in targets:
            yield f"entry point {group} {name}", {}
    for name, command in groups["console_scripts"].items():
        yield from describe_command(name, command)
    for name in filter(is_importable, RUNNABLE_MODULES):
        yield f"module {name}", {}
    # The simulator's choices name its internals.
    yield from describe_command(
        "tests.simulator", importlib.import_module("tests.simulator.__main__").main, with_values=False
    )


def is_importable(name):
    try:
        return bool(importlib.import_module(name))
    except ModuleNotFoundError:
        return False


def describe_pytest_plugin(plugin):
    for name, value in vars(plugin).items():
        if name.startswith("zkv_") and "fixture" in repr(value).lower() + " ".join(dir(value)):
            yield f"pytest fixture {name}", {}
    found = []
    plugin.pytest_addoption(types.SimpleNamespace(addini=lambda name, *_, **__: found.append(f"ini {name}")))
    marker = types.SimpleNamespace(addinivalue_line=lambda _, line: found.append("marker " + re.split(r"\W", line)[0]))
    plugin.pytest_configure(marker)
    for name in found:
        yield f"pytest {name}", {}


def describe_names_in_source(source):
    """Find the environment variables, logger names and event kinds, in whichever module they are."""
    text = "".join(path.read_text(encoding="utf-8") for path in (source / "zkv").rglob("*.py"))
    for name in set(re.findall(r'"(ZKV_[A-Z_]*[A-Z])"', text)) - PRIVATE_VARIABLES:
        yield f"variable {name}", {}
    for name in re.findall(r'getLogger\("([\w.]+)"\)', text):
        yield f"logger {name}", {}
    for kinds in re.findall(r'^\w*KINDS: Final = frozenset\(([^)]*"formed"[^)]*)\)', text, re.MULTILINE):
        for kind in re.findall(r"[\w-]+", kinds):
            yield f"event kind {kind}", {}


# --- comparing -------------------------------------------------------------------------------------------------------


def breaks(old, new):
    """Return one line for each thing in the description `old` that programs cannot use in the same way in `new`."""
    found = []
    for key, about in old.items():
        if key not in new:
            found.append(f"{key}: missing")
            continue
        for aspect, before in about.items():
            after = new[key].get(aspect)
            if aspect == "parameters" and after is not None:
                found += [f"{key}: {problem}" for problem in parameter_breaks(before, after)]
            elif not is_compatible(aspect, before, after):
                found.append(f"{key}: {aspect} changed from {before} to {after}")
    return found


def is_compatible(aspect, before, after):
    if aspect in ("bases", "choices"):
        return set(before) <= set(after or ())
    if aspect == "types":  # a field that is always null in one run says nothing about its type
        return not before or not after or set(before) <= set(after)
    if aspect == "required":
        return set(after) <= set(before)
    if aspect == "least arguments":
        return after <= before
    if aspect == "many":
        return after or not before
    return before == after


def parameter_breaks(before, after):
    by_name = {parameter[0]: parameter for parameter in after}
    positional = [parameter for parameter in after if parameter[1] in POSITIONAL]
    matched = set()
    for place, (name, kind, *default) in enumerate(before):
        if kind in VARIADIC:
            if kind not in [parameter[1] for parameter in after]:
                yield f"{name} is missing"
            elif kind == "VAR_POSITIONAL" and len(positional) != place:
                yield f"{name} has moved"
            continue
        now = positional[place] if kind == "POSITIONAL_ONLY" and place < len(positional) else by_name.get(name)
        if now is None or now[1] in VARIADIC:
            yield f"{name} is missing"
            continue
        matched.add(now[0])
        if kind in POSITIONAL and positional[place : place + 1] != [now]:
            yield f"{name} has moved"
        elif kind != "POSITIONAL_ONLY" and now[1] == "POSITIONAL_ONLY":
            yield f"{name} is no longer a keyword"
        if default and now[2:] != default:
            yield f"default of {name} changed from {default[0]} to {now[2] if now[2:] else 'required'}"
    for name, kind, *default in after:
        if name not in matched and kind not in VARIADIC and not default:
            yield f"{name} is new and required"


def main():
    import zkv

    source = Path(zkv.__file__).parents[1]
    found = dict(describe_python(exported_only="--exported" in sys.argv))
    groups = entry_points(source)
    found |= describe_entry_points(groups)
    found |= describe_pytest_plugin(groups["pytest11"]["zkv"])
    found |= describe_names_in_source(source)
    with behaviour.Probe(groups["console_scripts"]) as probe:
        found |= describe_objects(probe.objects())
        found |= probe.run()
    json.dump(found, sys.stdout)


if __name__ == "__main__":
    main()
