"""Make sure that a VM has a recent backup."""

import time

from ..module_utils.api import ApiError, Json
from ..module_utils.module import Run, main

DOCUMENTATION = """
module: backup
short_description: Make sure that a VM has a recent backup
description: It backs the VM up unless the repository has a backup that is recent, and not known to be damaged.
extends_documentation_fragment: bellwether.cluster.connection
options:
  vm:
    description: The VM's name or ID.
    type: str
    required: true
  repository:
    description: It can be left out if the cluster has only one.
    type: str
  max_age_s:
    description: How old the backup may be. With 0 there is always a new one.
    type: int
    default: 3600
  require_freeze:
    description: Accept no backup that is only crash-consistent.
    type: bool
    default: false
"""

EXAMPLES = """
- bellwether.cluster.backup:
    vm: db
    repository: nas
    max_age_s: 600
"""

RETURN = """
backup:
  description: The newest backup, with its C(id).
  type: dict
  returned: success
"""

ARGUMENTS = {
    "vm": {"type": "str", "required": True},
    "repository": {"type": "str"},
    "max_age_s": {"type": "int", "default": 3600},
    "require_freeze": {"type": "bool", "default": False},
}


STARTED = time.time()


def newest(run: Run, vm: str) -> Json:
    found = run.api.pages(
        "/backups", "items", vm=vm, repository=run.options["repository"] or ""
    )
    sound = (
        it
        for it in found
        if it["vm_id"] == vm and not it["is_damaged"] and not it["problem"]
    )
    accepted = (
        it
        for it in sound
        if it["consistency"] != "crash" or not run.options["require_freeze"]
    )
    return max(accepted, key=lambda it: it.get("order") or it["at_ms"], default={})


def work(run: Run) -> None:
    if run.options["max_age_s"] < 0:
        raise ApiError("invalid_argument", "max_age_s must be 0 or more")
    vm, max_age_s = run.api.idle_vm(run.options["vm"])["id"], run.options["max_age_s"]
    last = run.result["backup"] = newest(run, vm)
    if run.result["changed"] and run.result["diff"]["before"]["backup"] != last.get("id"):
        return  # An interrupted attempt has succeeded.
    is_recent = max_age_s > 0 and last and last["at_ms"] / 1000 > STARTED - max_age_s
    is_recent = is_recent and not last.get("is_in_future")
    if not is_recent and run.changes(
        {"backup": last.get("id")}, {"backup": "a new one"}
    ):
        request = {key: run.options[key] for key in ("repository", "require_freeze")}
        run.api.finish(
            run.api.send(
                "POST",
                "/backups",
                {**request, "vms": [vm], "keep_running": True, "detach": True},
            )
        )
        run.result["backup"] = newest(run, vm)


if __name__ == "__main__":
    main(ARGUMENTS, work)
