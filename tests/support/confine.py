"""confine.py FILE COMMAND...: runs COMMAND under the system call filter that FILE describes.

FILE is a systemd unit or a container's seccomp profile. A call that it does not list kills the
process, where the real filter returns an error, so a test notices calls whose failure is ignored.
"""

import json
import os
import subprocess
import sys

import seccomp

COMPARISONS = {"SCMP_CMP_EQ": seccomp.EQ, "SCMP_CMP_MASKED_EQ": seccomp.MASKED_EQ}


def expand(names):
    """Replaces systemd's groups, such as @aio, by their calls."""
    calls = set()
    for name in names:
        if name.startswith("@"):
            listing = subprocess.check_output(["systemd-analyze", "syscall-filter", name], text=True)
            members = (line.strip() for line in listing.splitlines()[1:])
            calls |= expand(it for it in members if it and not it.startswith("#"))
        else:
            calls.add(name)
    return calls


def unit_rules(text):
    allowed = expand(["@default"])
    for line in text.splitlines():
        key, _, value = line.partition("=")
        if key == "SystemCallFilter":
            calls = expand(value.lstrip("~").split())
            allowed = allowed - calls if value.startswith("~") else allowed | calls
    for name in allowed:
        yield seccomp.ALLOW, name, []


def profile_rules(text):
    for rule in json.loads(text)["syscalls"]:
        is_allowed = rule["action"] == "SCMP_ACT_ALLOW"
        action = seccomp.ALLOW if is_allowed else seccomp.ERRNO(rule["errnoRet"])
        arguments = [
            seccomp.Arg(it["index"], COMPARISONS[it["op"]], it["value"], it.get("valueTwo", 0))
            for it in rule.get("args", [])
        ]
        for name in rule["names"]:
            yield action, name, arguments


def main(path, *command):
    with open(path, encoding="utf-8") as file:
        rules = (profile_rules if path.endswith(".json") else unit_rules)(file.read())
    confinement = seccomp.SyscallFilter(seccomp.KILL_PROCESS)
    for action, name, arguments in rules:
        # Like systemd and the container runtimes, skip the calls that libseccomp does not know.
        if seccomp.resolve_syscall(seccomp.Arch.NATIVE, name) != -1:
            confinement.add_rule(action, name, *arguments)
    confinement.load()
    os.execvp(command[0], command)


main(*sys.argv[1:])
