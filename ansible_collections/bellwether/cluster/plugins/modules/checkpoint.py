"""Take, restore or delete a checkpoint."""

from ..module_utils.api import ApiError, path
from ..module_utils.module import Run, main

DOCUMENTATION = """
module: checkpoint
short_description: Take, restore or delete a checkpoint
description: A checkpoint of a running VM has its memory too.
extends_documentation_fragment: bellwether.cluster.connection
options:
  vm:
    description: The VM's name or ID.
    type: str
    required: true
  name:
    description: The checkpoint's name.
    type: str
    required: true
  state:
    description: C(restored) discards the VM's present data, and always makes a change. Stop the VM first.
    type: str
    choices: ["present", "absent", "restored"]
    default: present
  thin:
    description: Whether a new checkpoint is thin or a full copy. The default is the cluster's.
    type: bool
"""

EXAMPLES = """
- bellwether.cluster.checkpoint:
    vm: web
    name: before-upgrade
"""

ARGUMENTS = {
    "vm": {"type": "str", "required": True},
    "name": {"type": "str", "required": True},
    "thin": {"type": "bool"},
    "state": {
        "type": "str",
        "choices": ["present", "absent", "restored"],
        "default": "present",
    },
}


def work(run: Run) -> None:
    api, name, state = run.api, run.options["name"], run.options["state"]
    vm = api.idle_vm(run.options["vm"])
    found = next((it for it in vm["checkpoints"] if it["name"] == name), None)
    if state == "restored" and not found:
        raise ApiError(
            "not_found",
            f"the VM has no checkpoint {name}",
            "see `bell vm checkpoint list`",
        )
    if not run.changes({name: "present" if found else "absent"}, {name: state}):
        return
    is_of_disks = found["disks_only"] if found else vm["state"] in ("stopped", "failed")
    route = path("vms", vm["id"], "disk-checkpoints" if is_of_disks else "checkpoints")
    if state == "absent":
        api.finish(api.send("DELETE", route + path(name)))
    else:
        thin = {} if run.options["thin"] is None else {"thin": run.options["thin"]}
        api.finish(
            api.send(
                "POST",
                route + path(name, "restore") if found else route,
                {"name": name, "detach": True, **thin},
            )
        )


if __name__ == "__main__":
    main(ARGUMENTS, work)
