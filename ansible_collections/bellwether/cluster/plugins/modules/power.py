"""Set a VM's power state."""

from ..module_utils.api import ApiError, path
from ..module_utils.module import Run, main

DOCUMENTATION = """
module: power
short_description: Set a VM's power state
description: The VM must exist.
extends_documentation_fragment: bellwether.cluster.connection
options:
  name:
    description: The VM's name or ID.
    type: str
    required: true
  state:
    description: C(restarted) always makes a change, so use it in a handler. It starts a VM that does not run.
    type: str
    choices: ["running", "stopped", "paused", "saved", "restarted"]
    required: true
  force:
    description: To stop the VM, power it off instead of asking its guest.
    type: bool
    default: false
"""

EXAMPLES = """
- bellwether.cluster.power:
    name: web
    state: stopped
"""

RETURN = """
id:
  description: The VM's ID.
  type: str
  returned: success
addresses:
  description: Its IP addresses.
  type: list
  returned: success
vm:
  description: Its settings.
  type: dict
  returned: success
changes:
  description: One line for each change.
  type: list
  returned: success
"""

ARGUMENTS = {
    "name": {"type": "str", "required": True},
    "state": {
        "type": "str",
        "choices": ["running", "stopped", "paused", "saved", "restarted"],
        "required": True,
    },
    "force": {"type": "bool", "default": False},
}


def work(run: Run) -> None:
    name, state, force = run.options["name"], run.options["state"], run.options["force"]
    restarts = state == "restarted"
    run.define(
        {
            "vm": name,
            "definition": {"state": "running" if restarts else state},
            "force": force,
        }
    )
    if not restarts or run.result["changes"]:
        return
    if run.result["changed"]:
        raise ApiError(
            "interrupted",
            "the restart may or may not have begun",
            "see `bell task list --all`",
        )
    if run.changes({"state": "running"}, {"state": state}):
        run.api.finish(
            run.api.send(
                "POST", path("vms", run.result["id"], "reboot"), {"hard": force}
            )
        )


if __name__ == "__main__":
    main(ARGUMENTS, work)
